"""The table of API error codes.

HTTP statuses, OpenAPI responses, SDK exceptions, retry policies and the chaos checker's verdicts all follow this table.
Codes are part of the wire format: add new ones, but never rename or reuse one.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any


class Retry(Enum):
    """Whether a retry of the same request can succeed."""

    NEVER = "never"
    LATER = "later"  # after the delay given in Retry-After
    SAME_KEY = "same key"  # only with the same idempotency key, because the outcome may be unknown


@dataclass(frozen=True, slots=True)
class ErrorCode:
    """One row of the error table. `meaning` is the default message and appears in the manual.

    Every code except UNAVAILABLE guarantees that nothing changed. After UNAVAILABLE, either nothing changed or the
    request can be retried safely with the same idempotency key.
    """

    code: str
    status: int
    retry: Retry
    meaning: str


class ApiError(Exception):
    """An error response. An operation raises it before making any change.

    Attributes:
        error: The row of the error table.
        message: Text for a person. It names the offending field and limit, if any.
        retry_after_ms: How long the client should wait before it retries, if known.
        details: Machine-readable facts, such as the holder of a claim and its expiry time.
        record: Records that the request was refused. It is called with the context after the operation is rolled back.
    """

    record: Callable[[Any], None] | None = None

    def __init__(
        self, error: ErrorCode, message: str = "", *, retry_after_ms: int | None = None, **details: Any
    ) -> None:
        super().__init__(message or error.meaning)
        self.error = error
        self.message = message or error.meaning
        self.retry_after_ms = retry_after_ms
        self.details: Mapping[str, Any] = details


ERRORS: dict[str, ErrorCode] = {}


def _declare(code: str, status: int, retry: Retry, meaning: str) -> ErrorCode:
    assert code not in ERRORS, code
    ERRORS[code] = error = ErrorCode(code, status, retry, meaning)
    return error


# fmt: off
VALIDATION_FAILED        = _declare("VALIDATION_FAILED", 400, Retry.NEVER, "the request body, query string or path is invalid")
UNAUTHENTICATED          = _declare("UNAUTHENTICATED", 401, Retry.NEVER, "the API key is missing, unknown, expired or revoked")
FORBIDDEN                = _declare("FORBIDDEN", 403, Retry.NEVER, "the API key lacks the required permission or belongs to another space")
ENTITLEMENT_EXCEEDED     = _declare("ENTITLEMENT_EXCEEDED", 403, Retry.NEVER, "the organization has reached its plan's limit on spaces")
SPACE_SUSPENDED          = _declare("SPACE_SUSPENDED", 403, Retry.NEVER, "the operator has suspended the space or its organization")
NOT_FOUND                = _declare("NOT_FOUND", 404, Retry.NEVER, "the resource or path does not exist")
METHOD_NOT_ALLOWED       = _declare("METHOD_NOT_ALLOWED", 405, Retry.NEVER, "the path does not support this HTTP method")
CONFLICT                 = _declare("CONFLICT", 409, Retry.NEVER, "the resource exists with different settings, or its state does not allow the request")
CLAIM_HELD               = _declare("CLAIM_HELD", 409, Retry.LATER, "another holder owns the claim")
IDEMPOTENCY_CONFLICT     = _declare("IDEMPOTENCY_CONFLICT", 409, Retry.NEVER, "the idempotency key was already used for a different request")
SCOPE_CANCELLED          = _declare("SCOPE_CANCELLED", 409, Retry.NEVER, "the run or one of its ancestors was cancelled or completed")
DEADLINE_EXCEEDED        = _declare("DEADLINE_EXCEEDED", 409, Retry.NEVER, "the deadline of the run or one of its ancestors has passed")
STALE_CLAIM              = _declare("STALE_CLAIM", 409, Retry.NEVER, "the lease token is no longer valid")
CAPACITY_UNAVAILABLE     = _declare("CAPACITY_UNAVAILABLE", 409, Retry.LATER, "the pool is full, or other clients are ahead in its wait queue")
BACKLOG_FULL             = _declare("BACKLOG_FULL", 409, Retry.LATER, "the queue has reached its backlog limit")
BARRIER_RELEASED         = _declare("BARRIER_RELEASED", 409, Retry.NEVER, "the barrier was already released")
BARRIER_CANCELLED        = _declare("BARRIER_CANCELLED", 409, Retry.NEVER, "the barrier was cancelled because its run ended")
INSUFFICIENT_BUDGET      = _declare("INSUFFICIENT_BUDGET", 409, Retry.NEVER, "the amount exceeds the remaining budget")
LEASE_RENEWALS_EXHAUSTED = _declare("LEASE_RENEWALS_EXHAUSTED", 409, Retry.NEVER, "the lease has been held for the space's `maxHoldSeconds` and cannot be renewed")
DEADLOCK                 = _declare("DEADLOCK", 409, Retry.NEVER, "the wait would never end, because the work waits on itself")
CURSOR_EXPIRED           = _declare("CURSOR_EXPIRED", 410, Retry.NEVER, "the cursor is older than the oldest retained event, or is not from this stream")
UNSUPPORTED_MEDIA_TYPE   = _declare("UNSUPPORTED_MEDIA_TYPE", 415, Retry.NEVER, "the request body is compressed")
RATE_LIMITED             = _declare("RATE_LIMITED", 429, Retry.LATER, "the API key or the space has exceeded its request rate limit")
SERVICE_RATE_LIMITED     = _declare("SERVICE_RATE_LIMITED", 429, Retry.LATER, "the node is overloaded, or the space's idempotency store is full")
ALLOWANCE_EXHAUSTED      = _declare("ALLOWANCE_EXHAUSTED", 429, Retry.LATER, "the quota is exhausted for now, or other clients are ahead in its wait queue")
ALLOWANCE_COOLDOWN       = _declare("ALLOWANCE_COOLDOWN", 429, Retry.LATER, "the quota is paused for a cooldown")
CONCURRENCY_LIMITED      = _declare("CONCURRENCY_LIMITED", 429, Retry.LATER, "the organization has reached its plan's limit on concurrent agents")
OPERATIONS_EXHAUSTED     = _declare("OPERATIONS_EXHAUSTED", 429, Retry.LATER, "the organization has reached its plan's monthly limit on operations")
RESOURCE_EXHAUSTED       = _declare("RESOURCE_EXHAUSTED", 507, Retry.LATER, "a storage limit was reached; new work is rejected, but reads, renewals and releases still succeed")
INTERNAL                 = _declare("INTERNAL", 500, Retry.NEVER, "the server hit an internal error; nothing was changed")
UNAVAILABLE              = _declare("UNAVAILABLE", 503, Retry.SAME_KEY, "the cluster has no leader, or the request timed out")
# fmt: on
