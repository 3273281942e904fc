"""Send a message to a job that can still read it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate.errors import ConflictError, NotFoundError


async def offer_at_once(space: Space, task_id: str, message: Mapping[str, Any], queue_name: str) -> bool:
    """Return whether the job has read the message or can still read it. A `queue_name` is checked."""
    body = {**message, "offer": True, **drop_none(queue=queue_name or None)}
    try:
        await space.request("POST", f"/tasks/{quote_segment(task_id)}/send", body)
    except NotFoundError as error:
        if "otherQueue" in error.details:
            raise
        return False
    except ConflictError as error:
        if "reason" in error.details:  # the job has ended, or has closed the topic
            return False
        raise
    return True
