"""The life cycle of a wait for other jobs: its deadline, its long polls, and what it leaves for a postponement."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from datetime import datetime
from typing import Any, TypeVar

from runstate._core.runtime import clock
from runstate._core.runtime.reporting import report_once
from runstate._core.runtime.signals import call_in
from runstate._core.session.session import Space
from runstate._core.waits.deadlocks import Wait
from runstate._core.work.job_context import POOL_JOB, job_in
from runstate.durable.engine.calls import DurableCall
from runstate.durable.history.rules import HANDLER
from runstate.durable.state.attempt_end import TARGETS_MAX, Phase
from runstate.durable.state.routines import ENDED, Execution, JobWait
from runstate.errors import RunstateError

T = TypeVar("T")


class _ReleasedError(Exception):
    """Carries the release of a wait from the private loop to its caller, where it becomes an interrupt."""


@asynccontextmanager
async def open_wait(
    call: DurableCall, space: Space, name: str, seconds: float, *, can_yield: bool = False, has_callbacks: bool = False
) -> AsyncIterator[JobWait]:
    """Surround the live part of a call. `name` is unique in its routine, and `seconds` is its timeout."""
    routine = call.routine
    message = call.execution.job.delivery.message
    name = f"{message['taskId']} {message.get('attempt')} {name}"  # a failed attempt gets a new timeout
    wait = JobWait(routine, name, job_in(space) is not None, can_yield, clock.monotonic() + seconds)
    if seconds < math.inf:
        with routine.busy_with():
            now = await call.run(space.cluster_time())
        with call.store.lock:
            notes = call.store.history.notes_in(routine.number, "deadline")
        noted = [note.body["until"] for note in notes if note.body["deadline"] == name]
        wait.is_resumed = bool(noted)
        wait.until = min(noted, default=now + seconds)
        wait.is_overdue = has_callbacks and wait.is_resumed and wait.until <= now
        wait.expires_at = clock.monotonic() + wait.until - now
    if routine.state not in ENDED or routine.number == HANDLER:  # nobody awaits what a step has left behind
        call.execution.job_waits[wait] = None
    try:
        yield wait
    except _ReleasedError:
        raise call.interrupt() from None
    finally:
        routine.active_at = clock.monotonic()
        # Even a wait that has ended must wake the job if its caller can no longer act on that.
        is_unneeded = routine.is_orphaned and not routine.pauses
        if is_unneeded or (routine.phase < Phase.CLOSED and not wait.released.is_set()):
            call.execution.job_waits.pop(wait, None)
            call.execution.end.note_job_ended()


@contextmanager
def evaluating(wait: JobWait | None) -> Iterator[None]:
    """Keep the job from pausing for a gather. Its routine is not busy, or a `receive` in `accept` would be held up."""
    if wait is None:
        yield
        return
    wait.evaluations += 1
    try:
        yield
    finally:
        wait.routine.active_at = clock.monotonic()
        wait.evaluations -= 1


def seconds_left(wait: JobWait) -> float:
    return max(wait.expires_at - clock.monotonic(), 0)


def is_late(wait: JobWait | None, task: Mapping[str, Any]) -> bool:
    """Return whether a job has ended only after a deadline that passed during a pause."""
    if wait is None or not wait.is_resumed or "endedAt" not in task:
        return False
    return datetime.fromisoformat(task["endedAt"]).timestamp() > wait.until


async def block(
    wait: JobWait | None, watched: Wait | None, targets: Sequence[Mapping[str, Any]], poll: Coroutine[Any, Any, T]
) -> T:
    """Run a long poll on the private loop. Only meanwhile can the job pause for the wait."""
    if wait is None:
        return await poll
    polling = asyncio.ensure_future(poll)
    remove = wait.released.add_callback(lambda: call_in(polling.get_loop(), polling.cancel))
    wait.targets = targets
    wait.blocked = watched
    try:
        with _released_at_success(wait):
            found = await polling
    except asyncio.CancelledError:
        if wait.released.is_set():
            raise _ReleasedError from None
        raise
    finally:
        wait.blocked = None
        remove()
    if wait.released.is_set():  # just as the poll ended, so the caller must not go on as if there were no pause
        raise _ReleasedError
    return found


@contextmanager
def _released_at_success(wait: JobWait) -> Iterator[None]:
    """Release a step that would hold up a handler which has returned. Work in a thread pool may outlive its job."""
    execution = wait.routine.execution
    may_continue = wait.routine.number == HANDLER or POOL_JOB.get() is execution.job

    def release() -> None:
        if execution.end.has_succeeded and not may_continue:
            wait.released.set()

    remove = execution.end.closed.add_callback(release)
    try:
        yield
    finally:
        remove()


def report_open(execution: Execution) -> None:
    """Tell the attempt's end what the open waits wait for, and note what they need in order to resume."""
    end = execution.end
    waits = list(execution.job_waits)
    targets = [target for wait in waits if wait.is_local for target in wait.targets]
    end.note_awaited(targets)
    if not end.is_pausing:
        return
    for wait in waits:
        try:
            _note_deadline(wait)
        except RunstateError as full:
            end.stop(full)
        wait.released.set()
    if (count := len(targets) + end.kept_count) > TARGETS_MAX:
        report_once(
            f"job {execution.task_id} pauses while it waits for {count} jobs, of which "
            f"only the first {TARGETS_MAX} can wake it. Use `gather` for so many.",
            ("too many targets", execution.job.delivery.queue_id),
        )


def _note_deadline(wait: JobWait) -> None:
    routine = wait.routine
    execution = routine.execution
    if execution.check is not None:
        return
    if execution.settings.pause_seconds is None and not wait.released.is_set():
        _warn_of_lost_timeout(wait, "It starts again at each wake, unless you set the queue's pause_after=.")
        return
    with execution.store.lock:
        routine.results.write()
        if wait.is_overdue and routine.topics:  # its `accept` waits for a message, so a wake would change nothing
            _warn_of_lost_timeout(wait, "It fires only after `accept` has its message. Give that `receive` a timeout.")
            return
        if wait.until < math.inf:
            execution.end.note_deadline(wait, wait.expires_at)
            if not wait.is_resumed:
                execution.store.append("note", routine.number, {"deadline": wait.name, "until": wait.until})


def _warn_of_lost_timeout(wait: JobWait, remedy: str) -> None:
    execution = wait.routine.execution
    if wait.until < math.inf and wait.targets:
        report_once(
            f"job {execution.task_id} pauses for a message, so the timeout of its wait for another job does not fire. "
            f"{remedy}",
            ("lost timeout", execution.job.delivery.queue_id),
        )
