"""The life cycle of a wait for other jobs: its deadline, its long polls, and the pause that may interrupt it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import datetime
from itertools import takewhile
from typing import Any

from runstate._core.runtime import clock
from runstate._core.runtime.reporting import report_once
from runstate._core.runtime.signals import call_in
from runstate._core.session.session import Space
from runstate._core.waits.deadlocks import Wait
from runstate._core.work.job_context import POOL_JOB, job_in
from runstate.durable.engine.calls import IDLE_TURNS, DurableCall
from runstate.durable.history.rules import HANDLER
from runstate.durable.state.attempt_end import TARGETS_MAX, Phase
from runstate.durable.state.restarts import Restart
from runstate.durable.state.routines import ENDED, OTHER_JOBS, RAISED, Execution, JobWait, Routine
from runstate.errors import RunstateError

PAUSE_SECONDS_MAX = 86_400  # the job then reports its waits again, in case it has paused in a cycle
MESSAGE_POLL_SECONDS = 5.0
HINT_SECONDS = 60.0
SETTLE_SECONDS = 0.2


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


async def block[T](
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


class Pauser:
    """Decides when an attempt stops waiting for other jobs under its lease. For the private loop only.

    One object decides for the whole attempt, or the loser of a race could interrupt the steps of the winner. Call
    `check` regularly.
    """

    def __init__(self, execution: Execution, queue_name: str) -> None:
        self._execution = execution
        self._queue_name = queue_name
        self._polled_at = clock.monotonic()

    async def check(self) -> None:
        execution = self._execution
        for wait in self._blocked():
            if wait.routine.state == "left":  # its thread would keep the routine from ending
                wait.released.set()
        if not (waits := self._blocked()):
            return
        if execution.settings.pause_seconds is None:
            if any(wait.blocked and wait.blocked.age_seconds >= HINT_SECONDS for wait in waits):
                self._report("keeps its worker while it waits for other jobs. To free it, set pause_after=.")
        else:  # a stopping worker starts no more jobs, so the awaited ones may never end meanwhile
            await self._pause_if_idle(0 if execution.stopping.is_set() else execution.settings.pause_seconds)
        if self._blocked() and clock.monotonic() >= self._polled_at + MESSAGE_POLL_SECONDS:
            self._polled_at = clock.monotonic()
            self._yield_to_failure()
            with suppress(RunstateError):  # the next poll tries again
                await self._yield_to_messages()

    async def _pause_if_idle(self, seconds: float) -> None:
        if self._only_waits(waits := self._blocked(), seconds):
            await _let_branches_run(waits[0].routine)
            if self._only_waits(self._blocked(), seconds + SETTLE_SECONDS):
                self._pause(self._blocked())

    def _blocked(self) -> list[JobWait]:
        return [wait for wait in list(self._execution.job_waits) if wait.blocked and not wait.released.is_set()]

    def _only_waits(self, waits: Sequence[JobWait], seconds: float) -> bool:
        """Return whether every call in progress has waited for so long, and a pause would cut nothing else short."""
        execution = self._execution
        routines = {routine for wait in waits for routine in wait.routine.lineage()}
        if not routines or clock.monotonic() < max(routine.active_at for routine in routines) + seconds:
            return False
        *_, handler = waits[0].routine.lineage()
        if any(routine.state in RAISED for routine in routines - {handler}):
            return False  # the next try of that step has work to do, and `_yield_to_failure` lets it start
        steps = len(routines) - 1  # each of which counts as running, and as a busy call while it has a caller
        calls = sum(len(routine.busy) for routine in routines)
        if len(handler.running) != steps or calls > steps or any(wait.evaluations for wait in waits):
            return False
        is_ending = execution.end.has_pause or execution.end.interrupt is not None
        if not is_ending and (calls < steps or execution.end.phase is not Phase.OPEN):
            return False  # a step has lost its caller, so the job may not need it
        return not execution.job.other_waits and not self._report_obstacle(waits)

    def _report_obstacle(self, waits: Sequence[JobWait]) -> bool:
        """Return whether something keeps a job that only waits from pausing, and say what unless it soon passes."""
        execution = self._execution
        if execution.job.is_releasing:
            return True
        if execution.job.holds_resources:
            cause = "its code holds a claim, a slot or a budget's reservation. Release that before the wait"
        elif sum(len(wait.targets) for wait in waits) + execution.end.kept_count > TARGETS_MAX:
            cause = f"it waits for more than {TARGETS_MAX} separate jobs. Use `gather` for so many"
        elif not all(wait.is_local for wait in waits):
            cause = "it waits for a job of another space. Let that job send it a message instead"
        else:
            return not all(wait.blocked and wait.blocked.is_cleared(execution.job.delivery.lease) for wait in waits)
        self._report(f"cannot pause, because {cause}.")
        return True

    def _pause(self, waits: Sequence[JobWait]) -> None:
        execution = self._execution
        has_other_wait = execution.end.has_pause
        for wait in waits:
            is_certain = wait.blocked is not None and wait.blocked.blocked_leases().get(execution.job.delivery.lease)
            if is_certain and not has_other_wait and wait.until == math.inf:
                wait.targets = [{"suspected": False, **target} for target in wait.targets]
            if execution.end.interrupt is None:
                wait.routine.pause(OTHER_JOBS, clock.monotonic() + PAUSE_SECONDS_MAX)
        execution.end.close()
        for wait in waits:
            wait.released.set()

    def _yield_to_failure(self) -> None:
        """Interrupt the steps that hold up a failed attempt or try. Their jobs may need an answer from the next one."""
        execution = self._execution
        for wait in self._blocked():
            *steps, handler = wait.routine.lineage()
            repeated = list(takewhile(lambda step: step.state not in RAISED, steps))
            has_ended = len(repeated) < len(steps) or handler.state in RAISED or execution.end.interrupt is not None
            may_restart = (wait.can_yield and len(repeated) <= 1) or execution.settings.pause_seconds is not None
            if not (steps and has_ended):
                continue
            if may_restart and not execution.job.holds_resources:
                wait.released.set()
            # A shutdown interrupts the attempt without an error, and its timeout ends this wait.
            elif not execution.stopping.is_set():
                self._report(
                    "has met an error, but cannot start again until one of its steps has finished waiting for other "
                    "jobs. If those wait for its reply, set pause_after=, and hold no claim or slot around that wait."
                )

    async def _yield_to_messages(self) -> None:
        """Interrupt the gathers that hold up an answered `receive`. Their jobs may be waiting for its reply."""
        execution = self._execution
        if not (waits := self._blocked()):
            return
        *_, handler = waits[0].routine.lineage()
        if not (topics := handler.topics):
            return
        await execution.store.poll([topic for each in topics.values() for topic in each])
        for wait in self._blocked() if execution.store.has_message(topics) else ():
            if wait.routine is handler:
                continue  # a `receive` cuts it off anyway
            _, caller, *_ = wait.routine.lineage()
            can_yield = wait.can_yield and not execution.job.holds_resources
            if can_yield and execution.store.has_message(caller.topics):
                wait.routine.pause(OTHER_JOBS, clock.monotonic())
                execution.end.note_restart(Restart("it has a message to receive"))
                wait.released.set()
            elif execution.settings.pause_seconds is None:
                self._report(
                    "has a message that it cannot receive while one of its steps waits for other jobs. If those wait "
                    "for its reply, set pause_after=, which lets that step start again."
                )

    def _report(self, text: str) -> None:
        report_once(f"job {self._execution.task_id} of queue {self._queue_name!r} {text}", (text, self._queue_name))


async def _let_branches_run(routine: Routine) -> None:
    """Let a branch that is between two calls make the next. It also looks idle if its process or loop was blocked."""

    async def pass_turns() -> None:
        for _ in range(IDLE_TURNS):
            await asyncio.sleep(0)

    *_, handler = routine.lineage()
    if handler.task is not None and handler.task.get_loop().is_running():
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(pass_turns(), handler.task.get_loop()))
    await asyncio.sleep(SETTLE_SECONDS)
