"""Wait until a job can be reopened, because its failure hook has undone its steps. For the private loop only."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from runstate._core.session.session import Space
from runstate._core.waits import deadlocks
from runstate._core.waits.long_poll import poll_while
from runstate.durable.other_jobs import job_waits
from runstate.durable.state.routines import JobWait
from runstate.errors import ConflictError, NotFoundError
from runstate.queues.jobs.job_events import TERMINAL_STATES

POLL_SECONDS = 1.0  # while the hook has no job yet


def is_undoing(refusal: ConflictError) -> bool:
    """Return whether a retry was refused only because the job's hook has yet to end."""
    return refusal.details.get("reason") == "undoing"


async def wait_for_undo(
    space: Space, refusal: ConflictError, wait: JobWait | None, until: float, also: Sequence[Mapping[str, Any]] = ()
) -> None:
    """Return when the retry is worth repeating, or at the loop's time `until`. A pause adds `also` to its targets."""
    seconds = max(until - asyncio.get_running_loop().time(), 0)
    if "hookId" not in refusal.details:
        targets = [{"taskId": refusal.details["taskId"]}, *also]  # it has ended, so a pause for a sibling ends at once
        await job_waits.block(wait, None, targets, asyncio.sleep(min(POLL_SECONDS, seconds)))
        return
    target = {"taskId": refusal.details["hookId"]}
    with deadlocks.waiting(space, target, seconds) as watched, suppress(NotFoundError):
        polling = poll_while(
            space, f"/tasks/{target['taskId']}", lambda job: job["state"] not in TERMINAL_STATES, until
        )
        await job_waits.block(wait, watched, [target, *also], polling)
