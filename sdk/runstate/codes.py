"""Map the server's error codes to exception classes. A test compares this table with the server's."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from runstate.errors import (
    AuthError,
    BarrierCancelledError,
    BudgetExceededError,
    ConflictError,
    CursorExpiredError,
    DeadlineExceededError,
    DeadlockError,
    InternalError,
    LeaseLostError,
    NotFoundError,
    OperationsExhaustedError,
    RateLimitError,
    ResourceExhaustedError,
    ResultTooLargeError,
    RunstateError,
    ScopeCancelledError,
    UnavailableError,
    UnsupportedError,
    ValidationError,
)


@dataclass(frozen=True)
class Code:
    """The HTTP status and exception class of one error code."""

    status: int
    kind: type[RunstateError]


CODES: Mapping[str, Code] = {
    "VALIDATION_FAILED": Code(400, ValidationError),
    "UNAUTHENTICATED": Code(401, AuthError),
    "FORBIDDEN": Code(403, AuthError),
    "ENTITLEMENT_EXCEEDED": Code(403, AuthError),
    "SPACE_SUSPENDED": Code(403, AuthError),
    "NOT_FOUND": Code(404, NotFoundError),
    "METHOD_NOT_ALLOWED": Code(405, UnsupportedError),
    "CONFLICT": Code(409, ConflictError),
    "CLAIM_HELD": Code(409, ConflictError),
    "IDEMPOTENCY_CONFLICT": Code(409, ConflictError),
    "SCOPE_CANCELLED": Code(409, ScopeCancelledError),
    "DEADLINE_EXCEEDED": Code(409, DeadlineExceededError),
    "STALE_CLAIM": Code(409, LeaseLostError),
    "CAPACITY_UNAVAILABLE": Code(409, ConflictError),
    "BACKLOG_FULL": Code(409, ConflictError),
    "BARRIER_RELEASED": Code(409, ConflictError),
    "BARRIER_CANCELLED": Code(409, BarrierCancelledError),
    "INSUFFICIENT_BUDGET": Code(409, BudgetExceededError),
    "LEASE_RENEWALS_EXHAUSTED": Code(409, LeaseLostError),
    "DEADLOCK": Code(409, DeadlockError),
    "CURSOR_EXPIRED": Code(410, CursorExpiredError),
    "UNSUPPORTED_MEDIA_TYPE": Code(415, ValidationError),
    "RATE_LIMITED": Code(429, RateLimitError),
    "SERVICE_RATE_LIMITED": Code(429, RateLimitError),
    "ALLOWANCE_EXHAUSTED": Code(429, RateLimitError),
    "ALLOWANCE_COOLDOWN": Code(429, RateLimitError),
    "CONCURRENCY_LIMITED": Code(429, RateLimitError),
    "OPERATIONS_EXHAUSTED": Code(429, OperationsExhaustedError),
    "RESOURCE_EXHAUSTED": Code(507, ResourceExhaustedError),
    "INTERNAL": Code(500, InternalError),
    "UNAVAILABLE": Code(503, UnavailableError),
}

_TOO_LARGE = re.compile(r"exceeds \d+ bytes")


def map_error(
    code: str,
    status: int,
    message: str,
    request_id: str | None = None,
    retry_after: float | None = None,
    *,
    details: Mapping[str, Any] | None = None,
    retry_after_ms: float | None = None,
) -> RunstateError:
    """Build the exception for an error response.

    Args:
        code: The server's error code, such as `NOT_FOUND`.
        status: The HTTP status, or 0 to use the code's usual status.
        message: The error message.
        request_id: The ID of the request.
        retry_after: The seconds to wait before retrying.
        details: The response's `details` object.
        retry_after_ms: The same as `retry_after`, in milliseconds. It takes precedence.

    Returns:
        An instance of the code's exception class, or of `RunstateError` if the code is unknown.
    """
    row = CODES.get(code)
    kind: type[RunstateError] = RunstateError if row is None else row.kind
    if kind is ValidationError and _TOO_LARGE.search(message):
        kind = ResultTooLargeError
    if retry_after_ms is not None:
        retry_after = retry_after_ms / 1000
    status = status or (503 if row is None else row.status)
    return kind(message, code=code, status=status, request_id=request_id, retry_after=retry_after, details=details)


def refusal(result: Mapping[str, Any]) -> RunstateError:
    """Build the exception for a failed operation of a batch response."""
    error = result["body"]["error"]
    return map_error(
        error["code"],
        result["status"],
        error["message"],
        error.get("requestId"),
        result.get("retryAfter"),
        details=error.get("details"),
    )
