"""Purge ended runs, and wait until their storage is free."""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from typing import Any

from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.waits.long_poll import poll_while
from runstate.errors import ConflictError, NotFoundError

logger = logging.getLogger("runstate")


async def purge_ended(space: Space, older_than_seconds: int) -> Mapping[str, Any]:
    """Purge all runs that ended at least this long ago, and return the finished purge."""
    reply = await space.request("POST", "/purges", {"olderThanSeconds": older_than_seconds})
    return await _wait(space, reply.body)


async def purge_run(space: Space, scope_id: str, erase: bool = False) -> None:
    """Purge one ended run, unless it is already gone. Raises ConflictError if it is active or in use."""
    try:
        reply = await space.request("POST", "/purges", drop_none(scopeId=scope_id, erase=erase or None))
    except NotFoundError as error:
        if is_missing_run(error, scope_id) and not erase:  # its events can no longer be found
            return
        raise
    purge = await _wait(space, reply.body)
    if "failedUndoQueue" in purge:
        cause = f"a hook in queue {purge['failedUndoQueue']!r} has failed to undo one of its jobs"
        if not erase:
            raise ConflictError(
                f"failed to purge run {scope_id}: {cause}. `runstate failed` lists the job of that hook. Retry it, or "
                "give it up with `runstate cancel`"
            )
        logger.warning("erased run %s, although %s; do that hook's work by hand", scope_id, cause)
    if "hookQueue" in purge:
        raise ConflictError(
            f"failed to purge run {scope_id}: a failure hook in queue {purge['hookQueue']!r} has yet to handle one of "
            "its jobs; retry when it has run. `runstate queues` shows whether it has a worker"
        )
    if purge["skipped"]:
        raise ConflictError(
            f"failed to purge run {scope_id}: a client still holds a lease or a budget reservation in it, or a job "
            "elsewhere waits for its results; retry when the lease has expired, the reservation has been settled or "
            "voided, or that job has ended"
        )


async def _wait(space: Space, purge: Mapping[str, Any]) -> Mapping[str, Any]:
    return await poll_while(space, f"/purges/{purge['id']}", lambda found: found["state"] != "DONE", math.inf)


def is_missing_run(error: Exception, scope_id: str) -> bool:
    """Return whether the error says that this run does not exist."""
    return isinstance(error, NotFoundError) and error.details.get("scopeId") == scope_id
