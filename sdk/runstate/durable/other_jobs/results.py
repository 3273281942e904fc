"""Wait for the result of a job."""

from __future__ import annotations

import threading
from functools import partial

from runstate._core.runtime import awaiters
from runstate._core.runtime.reporting import report_once
from runstate.durable.engine.calls import DurableCall
from runstate.durable.other_jobs.children import Child, Task
from runstate.durable.other_jobs.recorded_call import RecordedCall
from runstate.durable.state.routines import Routine


async def ending_of(routine: Routine, child: Child, seconds: float, *, blocking: bool) -> Task | None:
    """Return how a job has ended, or None if it has not within `seconds`."""
    call = DurableCall(routine, blocking=blocking)
    task = await call.guard(RecordedCall(call, child, seconds).run(), busy=False)
    if blocking and _is_race_between_threads(routine):
        routine.warn_before_start("race", partial(_warn_of_race, routine))
    return task


def _is_race_between_threads(routine: Routine) -> bool:
    """Return whether the routine's thread takes the results of other threads in the order in which they wake up."""
    owner = routine.runner
    if not isinstance(owner, threading.Thread) or owner is threading.current_thread():
        return False
    return awaiters.takes_results_as_they_come(owner)


def _warn_of_race(routine: Routine) -> None:
    report_once(
        f"job {routine.execution.task_id} takes the results of other jobs in the order in which its threads get them. "
        "A replay can wake those threads in another order. Decide the race inside a step, or use `gather`.",
        ("race between threads", routine.execution.job.delivery.queue_id),
    )
