"""Reopen a failed job for the retry of its caller, once its failure hook has undone its steps. Private loop only."""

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
from runstate.queues.jobs.job_status import TERMINAL_STATES, Task

POLL_SECONDS = 1.0  # while the hook has no job yet


async def reopen(space: Space, task: Task, fields: Mapping[str, Any], wait: JobWait | None, until: float) -> Task:
    """Return a failed task with its successor. It counts as pending if its hook is still undoing it at `until`."""
    while True:
        try:
            reply = await space.request_with_backoff("POST", f"/tasks/{task['id']}/reopen", fields)
            return {**task, "retriedAs": reply.body["taskId"]}
        except ConflictError as refusal:
            if not is_undoing(refusal):  # it cannot be retried, so its failure stands
                return task
            if asyncio.get_running_loop().time() >= until:
                return {**task, "state": "PENDING"}
            await wait_for_undo(space, refusal, wait, until)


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
