"""A job that a routine waits for, and the form in which a history keeps its ending."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Coroutine, Mapping
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

from runstate._core.session.session import Space
from runstate.durable.engine import stored_values
from runstate.durable.engine.calls import DurableCall
from runstate.durable.history.rules import Record
from runstate.durable.history.store import Store
from runstate.durable.state.routines import JobWait
from runstate.errors import NonRetryableError, NotFoundError, RunstateError

Task = Mapping[str, Any]  # as the HTTP API returns it

SMALL_RESULT_CHARACTERS = 1_000  # which a half-full history still keeps by value

_OF_SUCCESS = ("id", "state", "outcome")
_OF_FAILURE = (
    "id",
    "state",
    "mailboxId",
    "outcomeReason",
    "lastError",
    "cause",
    "label",
    "attempt",
    "traceback",
    "input",
)


@dataclass(frozen=True)
class Child:
    """A job that a routine waits for. `read` and `poll` take a timeout, and return the job's latest generation.

    Attributes:
        id: The ID with which its handle was made. A later one can come from a step that a replay skips.
        latest_id: The handle's present ID.
        queue_id: That of its queue, or "" if the handle does not know it yet.
        read: Returns at once.
        poll: Returns when the job has ended, or at the timeout.
        check: Raises NotFoundError if the caller's handle may not see a recorded ending, which can be another handle's.
    """

    space: Space
    id: str
    latest_id: str
    queue_id: str
    read: Callable[[float], Coroutine[Any, Any, Task]]
    poll: Callable[[float, JobWait], Coroutine[Any, Any, Task]]
    check: Callable[[], Coroutine[Any, Any, None]] | None = None


def is_unfinished(task: Task) -> bool:
    return task["state"] in ("PENDING", "RUNNING")


def ending_fields(store: Store, job_id: str, task: Task) -> dict[str, Any]:
    """Return the fields of a note that has a job's ending, or that refers to its large result."""
    names = _OF_SUCCESS if task["state"] == "SUCCEEDED" else _OF_FAILURE
    kept = deepcopy({name: task[name] for name in names if name in task})  # the handler may change its result
    if not (store.is_half_full and len(json.dumps(kept.get("outcome"))) > SMALL_RESULT_CHARACTERS):
        return {"child": job_id, "task": kept}
    del kept["outcome"]
    return {"child": job_id, "task": kept, "isReference": True}


async def task_of(call: DurableCall, child: Child, note: Record) -> Task:
    """Return the task that a note has or refers to."""
    if "isReference" not in note.body:
        return dict(deepcopy(note.body["task"]))
    try:
        with call.routine.busy_with():
            return await call.run(child.read(math.inf))
    except NotFoundError:
        problem = NonRetryableError(
            f"failed to replay the result of job {child.id}: this job's history was more than half full, so "
            "it only refers to that job, which has been deleted since. Raise the ttl= of that job's queue. To send "
            "it again, retry this job with --from-step."
        )
        raise call.interrupt(problem) from None
    except RunstateError as error:  # the first run met none here, so the handler must not get it
        raise call.interrupt(error) from None


async def check_access(call: DurableCall, child: Child) -> None:
    """Call this before a note answers a call. Raises NotFoundError if the caller's handle may not see the job."""
    if child.check is None:
        return
    try:
        with call.routine.busy_with():
            await call.run(child.check())
    except NotFoundError:
        raise
    except RunstateError as error:  # the first run met none here, so the handler must not get it
        raise call.interrupt(error) from None


async def load_result(call: DurableCall, child: Child, task: Task | None) -> None:
    """Read a result from the payload store before the ending takes its turn."""
    if task is not None and call.store.needs_read(task.get("outcome")):
        with call.routine.busy_with():
            await stored_values.load(call, child.space.session.config.payload_store, task["outcome"])
