"""Report the work that a pause cuts off. The job does not wake for it, so it could otherwise sleep in silence."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from runstate._core.runtime import awaiters
from runstate._core.runtime.reporting import report, report_once
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.routines import ENDED, Routine


def warn_of_calls(routine: Routine) -> None:
    """Report the unrecorded calls that are still running when a pause leaves the routine."""
    execution = routine.execution
    names = ", ".join(sorted({call.name for call in routine.busy.copy()} - {""}))
    if names and execution.is_overdue and execution.end.is_pausing and routine.phase is not Phase.UNWINDING:
        report(
            f"job {execution.task_id} pauses for a message before {names} has finished, so that "
            f"may start again at its next wake. After a wait, other branches continue for {execution.stall_seconds:g} "
            "s. Make the call inside a step, or raise replay_timeout=."
        )


async def warn_of_plain_code(routine: Routine) -> None:
    """Report the program's own work and timers, which a pause is about to cancel. Call it from the interrupted task."""
    execution = routine.execution
    is_sleeping = execution.end.is_pausing and execution.end.restart is None and routine.phase is not Phase.UNWINDING
    root = routine.task if routine.state not in ENDED else None
    if not is_sleeping or routine.is_inspected or root is None or root.get_loop() is not asyncio.get_running_loop():
        return
    routine.is_inspected = True  # or each of a thousand parallel waits would look at all the others
    with suppress(*awaiters.UNKNOWN_INTERNALS):
        # Another task does this, because only a suspended task shows what it waits for.
        await asyncio.ensure_future(_inspect(routine, root, asyncio.current_task()))


async def _inspect(routine: Routine, root: asyncio.Task[Any], interrupted: object) -> None:
    execution = routine.execution
    leaves = dict(awaiters.leaves(root))
    callers = list(routine.callers)
    # Otherwise a task that seems to do plain work may be waiting for an interrupted call in a way that is unknown here.
    if interrupted not in leaves or not all(isinstance(each, asyncio.Task) for each in callers):
        return
    awaits_jobs = any(routine in wait.routine.lineage() for wait in list(execution.job_waits))
    if awaits_jobs and any(is_timed and awaiters.is_in_sdk(task) for task, is_timed in leaves.items()):
        report_once(
            f"job {execution.task_id} pauses while it waits for another job under a timer of its own, such as "
            "`asyncio.wait_for`. That timer does not run during the pause, so it may never fire. Pass timeout= to "
            "`result` or `gather` instead, and set the queue's pause_after=.",
            ("own timer", execution.job.delivery.queue_id),
        )
    for task in {*leaves, *callers}:
        if not task.done() and (frame := awaiters.find_plain_work(task)) is not None:
            report_once(
                f"job {execution.task_id} pauses, which cancels the work of {frame.f_code.co_name!r} in "
                f"{frame.f_code.co_filename}:{frame.f_lineno}. Outside a step, such work looks idle, so the job sleeps "
                "until its wait ends, and may be cut off there again. Put that work into a step.",
                ("plain work", execution.job.delivery.queue_id, frame.f_code),
            )
