"""What an endpoint may fail with, as a refusal."""

from __future__ import annotations

import logging

from runstate_api.core.replica import DiskExhausted, Unavailable
from runstate_statemachine.schema.errors import INTERNAL, RESOURCE_EXHAUSTED, UNAVAILABLE, ApiError

_log = logging.getLogger("runstate.http")


def to_api_error(error: Exception, request_id: str) -> ApiError:
    """A refusal as it is; RESOURCE_EXHAUSTED for want of disk space, UNAVAILABLE for want of a leader; everything else
    is a defect, logged with the id of the request, and INTERNAL."""
    match error:
        case ApiError():
            return error
        case DiskExhausted():
            return ApiError(RESOURCE_EXHAUSTED, str(error))
        case Unavailable():
            return ApiError(UNAVAILABLE, f"{error}; nothing was changed")
        case _:
            _log.error("a defect while answering a request", exc_info=error, extra={"request_id": request_id})
            return ApiError(INTERNAL, f"a defect of the server ({type(error).__name__})")
