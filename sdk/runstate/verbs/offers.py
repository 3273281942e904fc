"""Send a message to a job that can still read it, and find out what has become of an earlier one with its key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runstate._session.session import Space
from runstate._transport.encoding import drop_none, quote_segment
from runstate.errors import ConflictError, NotFoundError

NO_STEP = 1_000_000  # beyond the last record of any history


async def offer_at_once(space: Space, task_id: str, message: Mapping[str, Any], queue_name: str) -> bool:
    """Return whether the job has read the message or can still read it. A `queue_name` is checked. Needs level 8."""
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


async def offer_message(space: Space, task_id: str, message: Mapping[str, Any], *, has_ended: bool) -> bool:
    """Like `offer_at_once`, at feature level 7.

    A job that ends just after the caller has read its state keeps the message, as if it had ended just after this call.
    """
    if has_ended:
        if "key" not in message:
            return False
        # A plain message would be kept for a retry. The cluster refuses an answer to a wait that does not exist, but
        # first looks for a duplicate, so this finds the key and stores nothing.
        message = {**message, "data": True, "step": NO_STEP}
    try:
        sent = (await space.request("POST", f"/tasks/{task_id}/send", message)).body
        if not sent["duplicate"]:
            return True
        query = {"afterRecord": NO_STEP, "afterMessage": sent["number"] - 1}
        earlier = (await space.request("GET", f"/tasks/{task_id}/steps", query=query)).body["messages"][0]
    except NotFoundError:
        return False
    except ConflictError as error:
        if "state" in error.details or "reason" in error.details:  # the job has ended, or has closed the topic
            return False
        raise
    return bool(earlier["state"] == "received" or (earlier["state"] == "pending" and not has_ended))
