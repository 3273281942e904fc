"""Every error that the SDK raises derives from `RunstateError`.

    RunstateError
    ├── ConfigError                     a setting or argument is missing or invalid
    ├── ValidationError                 a value in the request is invalid
    │   └── ResultTooLargeError         an input, result or message exceeds 64 KiB
    ├── AuthError, AuthenticationError  the API key is invalid, or the request is not permitted
    │   └── OperationsExhaustedError    the plan's monthly operations are exhausted (also a RateLimitError)
    ├── NotFoundError                   the object does not exist
    ├── ConflictError                   the request conflicts with the object's settings or state
    │   ├── BudgetExceededError         the budget does not cover the amount
    │   └── DeadlockError               the work waits for itself
    ├── StoppedError                    the run has ended
    │   ├── ScopeCancelledError         the run was cancelled or completed
    │   ├── DeadlineExceededError       the run's deadline passed (also a ConflictError)
    │   └── BarrierCancelledError       the run ended while its barrier was open (also a ConflictError)
    ├── LeaseLostError                  the lease was lost, and another worker may have the work
    ├── TimeoutError, WaitTimeoutError  a wait timed out
    ├── RateLimitError                  a rate limit or quota was reached
    ├── ResourceExhaustedError          the cluster has no capacity for new work
    ├── CursorExpiredError              the events after the cursor are no longer retained
    ├── NonRetryableError               raised by your code to fail a job or a `once` call without a retry
    │   └── DivergedError               the handler of a durable job no longer repeats its history
    ├── OnceFailedError                 a `once` function used all its attempts
    ├── TaskFailedError                 a job failed, or a `gather` cannot get enough results
    ├── UnavailableError                no node served the request in time
    ├── UnsupportedError                the server does not support the request
    └── InternalError                   the server had an internal error

The aliases and second base classes let the `except` clauses of a program for runstate-sdk work. `runstate.codes` maps
each server error code to its class.
"""

from __future__ import annotations

import builtins
from collections.abc import Mapping
from functools import cached_property
from typing import Any, ClassVar, overload

__all__ = [
    "AuthError",
    "AuthenticationError",
    "BarrierCancelledError",
    "BudgetExceededError",
    "ConfigError",
    "ConflictError",
    "CursorExpiredError",
    "DeadlineExceededError",
    "DeadlockError",
    "DivergedError",
    "InternalError",
    "LeaseLostError",
    "NonRetryableError",
    "NotFoundError",
    "OnceFailedError",
    "OperationsExhaustedError",
    "RateLimitError",
    "ResourceExhaustedError",
    "ResultTooLargeError",
    "RunstateError",
    "ScopeCancelledError",
    "StoppedError",
    "TaskFailedError",
    "TimeoutError",
    "UnavailableError",
    "UnsupportedError",
    "ValidationError",
    "WaitTimeoutError",
    "is_runstate_error",
]

# OPERATIONS_EXHAUSTED is omitted because it clears only at the start of the next month.
RETRYABLE_CODES = frozenset(
    {
        "CLAIM_HELD",
        "CAPACITY_UNAVAILABLE",
        "BACKLOG_FULL",
        "RATE_LIMITED",
        "SERVICE_RATE_LIMITED",
        "ALLOWANCE_EXHAUSTED",
        "ALLOWANCE_COOLDOWN",
        "CONCURRENCY_LIMITED",
        "RESOURCE_EXHAUSTED",
    }
)

_POSITIONS = ("code", "status", "message", "request_id", "retry_after_ms")


class RunstateError(Exception):
    """The base class of all SDK exceptions.

    Attributes:
        message: An explanation for people. Its wording can change.
        code: A stable identifier for programs: a server error code, or a client code such as `CONFIG_ERROR`.
        status: The HTTP status. It is 0 for most errors that the client detects itself.
        request_id: The ID of the request in the node's log, or None.
        retry_after: The seconds to wait before retrying, or None if the server did not say.
        details: Machine-readable facts from the server, such as the holder of a claim.
        retryable: Whether the same call may succeed later without any change.
    """

    _code: ClassVar[str] = "ERROR"

    message: str
    code: str
    status: int
    request_id: str | None
    retry_after: float | None
    details: Mapping[str, Any]

    @overload
    def __init__(
        self,
        message: str = ...,
        *,
        code: str = ...,
        status: int = ...,
        request_id: str | None = ...,
        retry_after: float | None = ...,
        details: Mapping[str, Any] | None = ...,
    ) -> None: ...

    @overload
    def __init__(
        self, code: str, status: int, message: str, request_id: str | None = ..., retry_after_ms: float | None = ...
    ) -> None: ...

    def __init__(self, *positional: Any, **named: Any) -> None:
        if len(positional) == 1:
            named["message"] = positional[0]
        else:
            named.update(zip(_POSITIONS, positional))  # noqa: B905  the rest are keywords or omitted
        after_ms = named.pop("retry_after_ms", None)
        self.message = named.pop("message", None) or (type(self).__doc__ or "").partition("\n")[0]
        self.code = named.pop("code", None) or self._code
        self.status = named.pop("status", 0)
        self.request_id = named.pop("request_id", None)
        self.retry_after = named.pop("retry_after", None) if after_ms is None else after_ms / 1000
        self.details = named.pop("details", None) or {}
        if named:
            raise TypeError(f"{type(self).__name__} got unexpected arguments: {', '.join(sorted(named))}")
        super().__init__(self.message)

    @property
    def retryable(self) -> bool:
        """Whether the same call may succeed later without any change."""
        return self.code in RETRYABLE_CODES

    @property
    def retry_after_ms(self) -> int | None:
        """`retry_after` in milliseconds."""
        return None if self.retry_after is None else round(self.retry_after * 1000)

    def __str__(self) -> str:
        return self.message

    def __reduce__(self) -> tuple[Any, ...]:
        return _restored, (type(self), self.args, self.__dict__)


def _restored[E: RunstateError](kind: type[E], args: tuple[Any, ...], values: dict[str, Any]) -> E:
    """Unpickle an error without calling its constructor, whose signature varies between subclasses."""
    error = kind.__new__(kind, *args)
    error.__dict__.update(values)
    return error


def _detail(field: str) -> cached_property[str | None]:
    """Return an attribute that reads a field of `details`. A subclass can still assign to it."""
    return cached_property(lambda error: error.details.get(field))


class ConfigError(RunstateError):
    """A setting or argument is missing or invalid."""

    _code = "CONFIG_ERROR"


class ValidationError(RunstateError):
    """A value in the request is invalid.

    The message names the field and its valid range.
    """

    _code = "VALIDATION_FAILED"


class ResultTooLargeError(ValidationError):
    """A value exceeds 64 KiB. Configure a `payload_store`, or store it elsewhere and pass a reference."""


class AuthError(RunstateError):
    """The API key is invalid, or the request is not permitted.

    The key may be unknown, expired or revoked, belong to another space, or lack a permission. The space may also be
    suspended, or its plan may not allow the request. `AuthenticationError` is an alias.
    """

    _code = "UNAUTHENTICATED"


class NotFoundError(RunstateError):
    """The object does not exist. Check its name and space, or create it first."""

    _code = "NOT_FOUND"


class ConflictError(RunstateError):
    """The request conflicts with the object's settings or state.

    For example, the object exists with different settings, or another worker holds it. `code` and `details` give the
    cause.
    """

    _code = "CONFLICT"


class BudgetExceededError(ConflictError):
    """The budget does not cover the amount. Request less, wait for reservations to settle, or raise the limit.

    Attributes:
        budget: The name of the budget.
        key: In a split budget, the tag's value or the run's ID. Otherwise None.
    """

    _code = "INSUFFICIENT_BUDGET"
    budget = _detail("name")
    key = _detail("key")


class DeadlockError(ConflictError):
    """The work waits for itself, directly or through other work. The message names the cycle."""

    _code = "DEADLOCK"


class StoppedError(RunstateError):
    """The run has ended. Release any leases and start no new work."""

    _code = "STOPPED"


class ScopeCancelledError(StoppedError):
    """The run or one of its ancestors was cancelled or completed."""

    _code = "SCOPE_CANCELLED"


class DeadlineExceededError(StoppedError, ConflictError):
    """The deadline of the run or one of its ancestors has passed."""

    _code = "DEADLINE_EXCEEDED"


class BarrierCancelledError(StoppedError, ConflictError):
    """The barrier's run ended before all participants arrived."""

    _code = "BARRIER_CANCELLED"


class LeaseLostError(RunstateError):
    """The lease was lost. Discard the result, because another worker may have the work.

    `__cause__` is the underlying error, if there is one, such as a rejected renewal or the end of the run.
    """

    _code = "STALE_CLAIM"


class TimeoutError(RunstateError, builtins.TimeoutError):
    """The wait timed out. Nothing was acquired, so it is safe to retry.

    This is also a built-in `TimeoutError`. `WaitTimeoutError` is an alias.
    """

    _code = "TIMEOUT"


class RateLimitError(RunstateError):
    """A rate limit or quota was reached. Retry after `retry_after` seconds, or use a method that waits."""

    _code = "RATE_LIMITED"


class OperationsExhaustedError(AuthError, RateLimitError):
    """The plan's operations for this month are exhausted."""

    _code = "OPERATIONS_EXHAUSTED"


class ResourceExhaustedError(RunstateError):
    """The cluster has no capacity for new work. The message says what is full and how to make room.

    Reads, renewals and releases still succeed.
    """

    _code = "RESOURCE_EXHAUSTED"


class CursorExpiredError(RunstateError):
    """The events after this cursor are no longer retained. Read the current state and restart without a cursor."""

    _code = "CURSOR_EXPIRED"


class NonRetryableError(RunstateError):
    """Another attempt cannot succeed.

    Raise this error or a subclass in a queue handler or a `once` function to fail the work without a retry.
    """

    _code = "NON_RETRYABLE"


class DivergedError(NonRetryableError):
    """The handler of a durable job no longer repeats its history, so the job fails without a retry.

    The message names the record that it did not repeat, what came instead, and the remedies.
    """

    _code = "DIVERGED"


class OnceFailedError(RunstateError):
    """A `once` function used all its attempts.

    The message is the function's last error. To run the work again, call the function's `forget` method with the same
    arguments.

    Attributes:
        attempts: The number of failed attempts.
    """

    _code = "ONCE_FAILED"

    def __init__(self, message: str, attempts: int) -> None:
        super().__init__(message)
        self.attempts = attempts


class TaskFailedError(RunstateError):
    """A job failed, or a `gather` cannot get enough results.

    Attributes:
        job_id: The ID of the failed job, or None.
        reason: Why it failed.
        job: The `Job`, whose `retry` method runs it again, or None.
        input: The job's input. None if the cluster has not kept it.
        label: A short, readable form of the input, or None.
        attempts: The number of attempts that the job used.
        traceback: The worker's traceback of the last error, or None.
        cause_code: If a budget refused the job or work that it waited for, the code of that error, such as
            `INSUFFICIENT_BUDGET`. Otherwise None.
        budget: The name of that budget, or None.
        key: Its key if it is split: the tag's value or the run's ID. Otherwise None.
    """

    _code = "TASK_FAILED"
    job: Any = None
    input: Any = None
    label: str | None = None
    attempts: int = 0
    traceback: str | None = None
    cause_code = _detail("code")
    budget = _detail("budget")
    key = _detail("key")

    def __init__(
        self,
        message: str,
        *,
        job_id: str | None = None,
        reason: str | None = None,
        details: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(message, details=details)
        self.job_id = job_id
        self.reason = message if reason is None else reason


class UnavailableError(RunstateError):
    """No node served the request in time.

    The client has already retried, with failover between nodes.

    Attributes:
        outcome_unknown: Whether the request may have been applied anyway. If so, check the state before you retry. A
            claim or slot that was granted without the client's knowledge is freed when its lease expires.
    """

    _code = "UNAVAILABLE"
    outcome_unknown: bool = False


class UnsupportedError(RunstateError):
    """The server does not support this request."""

    _code = "METHOD_NOT_ALLOWED"


class InternalError(RunstateError):
    """The server had an internal error, and nothing was changed. Report the `request_id` to the operator."""

    _code = "INTERNAL"


AuthenticationError = AuthError
WaitTimeoutError = TimeoutError


def is_transient(error: RunstateError) -> bool:
    """Return whether an error is transient, so that a caller that is waiting can retry.

    Rate limits, busy resources and node failures are transient. The error of a closed client has status 0, and is not.
    """
    return (
        error.retryable
        or isinstance(error, InternalError)
        or (isinstance(error, UnavailableError) and error.status > 0)
    )


class RecordedFailure(Exception):
    """The `__cause__` of a failure that was read from the cluster, so that tracebacks show its details and remedy."""


def causes_of(error: BaseException, *, implicit: bool) -> list[BaseException]:
    """Return an error, its causes and the members of its groups, outermost first."""
    found, seen = [error], {id(error)}
    for each in found:
        for link in links_of(each, implicit=implicit):
            if id(link) not in seen:
                seen.add(id(link))
                found.append(link)
    return found


def links_of(error: BaseException, *, implicit: bool) -> list[BaseException]:
    """Return the members of a group and the cause of an error, and with `implicit` also its context."""
    members = getattr(error, "exceptions", None)
    links = (*(members if isinstance(members, tuple) else ()), error.__cause__, error.__context__ if implicit else None)
    return [link for link in links if isinstance(link, BaseException)]


def is_runstate_error(error: object) -> bool:
    """Return whether `error` is a `RunstateError`."""
    return isinstance(error, RunstateError)
