"""Convert any exception of an endpoint to an API error."""

from __future__ import annotations

import logging

from runstate_api.core.replica import DiskExhausted, Unavailable
from runstate_statemachine.schema.errors import INTERNAL, RESOURCE_EXHAUSTED, UNAVAILABLE, ApiError

_log = logging.getLogger("runstate.http")


def to_api_error(error: Exception, request_id: str) -> ApiError:
    """Return the API error for an exception.

    A full disk is RESOURCE_EXHAUSTED, and a missing leader is UNAVAILABLE. An unexpected exception is logged with the
    request ID and reported as INTERNAL.
    """
    match error:
        case ApiError():
            return error
        case DiskExhausted():
            return ApiError(RESOURCE_EXHAUSTED, str(error))
        case Unavailable():
            return ApiError(UNAVAILABLE, f"{error}; nothing was changed")
        case _:
            _log.error("failed to handle a request: internal error", exc_info=error, extra={"request_id": request_id})
            return ApiError(INTERNAL, f"internal server error ({type(error).__name__}); see the node's log")
