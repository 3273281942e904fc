"""Decide when an attempt stops waiting for other jobs under its lease. For the private loop only.

One object decides for the whole attempt, or the loser of a race could interrupt the steps of the winner.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile

from runstate._core.runtime import clock
from runstate._core.runtime.reporting import report_once
from runstate.durable.engine.branches import IDLE_TURNS
from runstate.durable.state.attempt_end import TARGETS_MAX, Phase
from runstate.durable.state.restarts import Restart
from runstate.durable.state.routines import OTHER_JOBS, RAISED, Execution, JobWait, Routine
from runstate.errors import RunstateError

PAUSE_SECONDS_MAX = 86_400  # the job then reports its waits again, in case it has paused in a cycle
MESSAGE_POLL_SECONDS = 5.0
HINT_SECONDS = 60.0
SETTLE_SECONDS = 0.2


class Pauser:
    """Watches the waits of one attempt. Call `check` regularly."""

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
        elif self._only_waits(self._blocked(), execution.settings.pause_seconds):
            await _let_branches_run(waits[0].routine)
            if self._only_waits(self._blocked(), execution.settings.pause_seconds + SETTLE_SECONDS):
                self._pause(self._blocked())
        if self._blocked() and clock.monotonic() >= self._polled_at + MESSAGE_POLL_SECONDS:
            self._polled_at = clock.monotonic()
            self._yield_to_failure()
            with suppress(RunstateError):  # the next poll tries again
                await self._yield_to_messages()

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
