"""Convert any exception of an endpoint to an API error."""

import logging

from runstate_api.core.replica import DiskExhausted, Unavailable
from runstate_statemachine.schema.errors import INTERNAL, RESOURCE_EXHAUSTED, UNAVAILABLE, ApiError

_log = logging.getLogger("runstate.http")


def detach(error: BaseException | None) -> None:
    """Remove the tracebacks of an exception and of those that it replaced.

    Their frames hold the request and often the exception itself. A node never collects such a cycle.
    """
    while error is not None:
        error.__traceback__ = None
        error = error.__context__


def to_api_error(error: Exception, request_id: str) -> ApiError:
    """Return the API error for an exception.

    A lack of disk space or memory in the cluster is RESOURCE_EXHAUSTED, and a missing leader is UNAVAILABLE. An
    unexpected exception is logged with the request ID and reported as INTERNAL.
    """
    if isinstance(error, ApiError | Unavailable):
        detach(error)
    match error:
        case ApiError():
            return error
        case DiskExhausted():
            return ApiError(RESOURCE_EXHAUSTED, str(error))
        case Unavailable():
            return ApiError(UNAVAILABLE, f"{error}; nothing was changed")
        case MemoryError():  # not RESOURCE_EXHAUSTED, which promises that nothing was changed
            _log.error("failed to handle a request: out of memory", exc_info=error, extra={"request_id": request_id})
            return ApiError(
                INTERNAL,
                "the node ran out of memory, and the request may have been applied; ask the operator to raise the "
                "node's memory limit",
            )
        case _:
            _log.error("failed to handle a request: internal error", exc_info=error, extra={"request_id": request_id})
            return ApiError(INTERNAL, f"internal server error ({type(error).__name__}); see the node's log")
