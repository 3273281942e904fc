"""What an endpoint may fail with, as a refusal."""

from __future__ import annotations

import logging

from runstate_api.core.replica import Exhausted, Unavailable
from runstate_statemachine.schema.errors import INTERNAL, RESOURCE_EXHAUSTED, UNAVAILABLE, Refused

_log = logging.getLogger("runstate.http")


def as_refused(error: Exception, request_id: str) -> Refused:
    """A refusal as it is; RESOURCE_EXHAUSTED for want of disk space, UNAVAILABLE for want of a leader; everything else
    is a defect, logged with the id of the request, and INTERNAL."""
    match error:
        case Refused():
            return error
        case Exhausted():
            return Refused(RESOURCE_EXHAUSTED, str(error))
        case Unavailable():
            return Refused(UNAVAILABLE, f"{error}; nothing was changed")
        case _:
            _log.error("a defect while answering a request", exc_info=error, extra={"request_id": request_id})
            return Refused(INTERNAL, f"a defect of the server ({type(error).__name__})")
