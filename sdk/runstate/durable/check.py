"""Replay a job without a lease, a live call or a write, to learn whether its handler repeats its history.

The check is the worker's own replay, with a store that keeps its writes in memory. So it tries versions and discards
tails as a worker would, and the two cannot disagree. A call without a record pauses its branch, as a wait does.
`Space.request` refuses every write of the check's code, so a new verb is safe before anyone has thought of checks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any

from runstate._core.runtime import clock
from runstate._core.runtime.checking import REFUSE
from runstate._core.runtime.loop import run_async
from runstate._core.runtime.signals import Flag
from runstate._core.session.lease import Lease
from runstate._core.session.session import Space
from runstate._core.work.job_context import JOB, JobContext, State
from runstate._core.work.verdicts import RetryLater
from runstate.durable.engine import stored_values
from runstate.durable.history.divergence import describe
from runstate.durable.history.rules import HANDLER, Record, Replay
from runstate.durable.history.store import Store
from runstate.durable.state.identity import choose_version, find_job_id
from runstate.durable.state.routines import ROUTINE, CheckMode, Execution, ExecutionSettings
from runstate.errors import ConfigError, DivergedError, LeaseLostError, RunstateError

_FOREVER = 10**9  # seconds


@dataclass(frozen=True)
class Finding:
    """How a check has ended. Without a `cause`, the handler has repeated its history.

    Attributes:
        cause: Why the job would not resume, or why the check could not tell.
        is_certain: Whether the job would not resume.
        result: What the handler returned.
    """

    cause: str | None = None
    is_certain: bool = True
    result: Any = None


@dataclass
class _NoDelivery:
    """Stands for a job's delivery and its slot. Nobody renews the lease, and the cluster does not know it."""

    space: Space
    message: Mapping[str, Any]
    lease: Lease
    queue_id: str = ""
    state: State = State.RUNNING
    is_reporting: bool = False

    def advance(self, state: State) -> State:
        return self.state

    def vacate(self, received: Any, reason: object, vacated: bool) -> None:
        pass

    def release(self, received: Any) -> None:
        pass


class Check:
    """One check of one job. Call `load`, and then `run` in a task of its own.

    Attributes:
        execution: Its latest pass through the handler.
        error: What the handler has raised in that pass, or None.
    """

    def __init__(
        self, space: Space, message: Mapping[str, Any], settings: ExecutionSettings, proof: Mapping[str, Any]
    ) -> None:
        """`proof` has the job's token, unless the API key can read its content without one."""
        self._lease = Lease(f"job {message['taskId']}", space.id, "", proof, _FOREVER, clock.now(), "", ("", 0))
        delivery = _NoDelivery(space, message, self._lease)
        self.job = JobContext(delivery, delivery, set())
        build = space.session.config.build
        self.store = Store(self.job, settings.version, None, build=build, read_only=True)
        self._settings = settings
        self._refused: str | None = None
        self.execution: Execution | None = None
        self.error: BaseException | None = None

    async def load(self) -> None:
        await run_async(self.store.load())
        self.job.origin = self.store.origin
        self.store.job_id = await run_async(find_job_id(self.job, self.store))

    async def run(self, mode: CheckMode, handler: Callable[[Execution], Awaitable[Any]]) -> Finding:
        """Replay the history, and start again whenever a worker would do so at once."""
        JOB.set(self.job)
        try:
            while True:
                if (needed := choose_version(self.job, self.store, self._settings.version)) > self._settings.version:
                    return Finding(f"it waits for a worker with at least version {needed}.")
                execution = Execution(self.job, self.store, self._settings, Flag(), mode)
                execution.requests = [] if self.store.history.end_state else None
                self.execution = execution
                if (finding := await self._replay(execution, handler)) is not None:
                    return finding
        finally:
            self._lease.lose(LeaseLostError("the replay check has ended"))  # this stops the code that is still running

    async def _replay(self, execution: Execution, handler: Callable[[Execution], Awaitable[Any]]) -> Finding | None:
        def refuse(action: str) -> Exception:
            routine = ROUTINE.get()
            where = "outside a step" if routine is None or routine.number == HANDLER else "in an unfinished step"
            self._refused = self._refused or f"its handler {action} {where}, which a check must not do."
            execution.end.stop(error := ConfigError(f"the replay check has ended, because {self._refused}"))
            return error

        try:
            await stored_values.load_recorded(execution, blocking=False)
        except RunstateError as unreadable:
            return Finding(unreadable.message, is_certain=False)
        history, changes = self.store.history, self.store.dropped_writes
        replays = {number: Replay(history, number) for number in (HANDLER, *history.open_steps())}
        REFUSE.set(refuse)
        task = asyncio.ensure_future(handler(execution))
        has_ended = await _wait_while_in_progress(task, execution)
        error = task.exception() if has_ended else None
        still_open = {HANDLER, *history.open_steps()}  # an obsolete step ends without its replay
        left = (execution.replays.get(number, replays[number]).awaited for number in replays if number in still_open)
        awaited = next(filter(None, left), None)
        self.error = error
        if isinstance(error, RetryLater) and error.seconds == 0 and self.store.dropped_writes > changes:
            return None
        if isinstance(error, DivergedError):
            return Finding(error.message)
        if error is not None and not (self._refused or isinstance(error, RetryLater)):
            return Finding(f"its handler raises {type(error).__name__}: {error}")
        if execution.check == "history" and awaited is None:
            return Finding()
        if has_ended and error is None:
            return Finding(result=task.result())
        return Finding(self._refused or _unfinished(awaited, has_ended=has_ended), is_certain=False)


async def _wait_while_in_progress(task: asyncio.Future[Any], execution: Execution) -> bool:
    """Wait for a handler, and return whether it has ended. A stuck replay ends by itself in half of this time."""
    try:
        while (seconds := execution.progress_at + 2 * execution.stall_seconds + 1 - execution.now()) > 0:
            if (await asyncio.wait([task], timeout=seconds))[0]:
                return True
        return False
    finally:
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        task.cancel()


def _unfinished(awaited: Record | None, *, has_ended: bool) -> str:
    before = "its end" if awaited is None else describe(awaited)
    if has_ended:
        return f"its handler pauses before {before}."
    return f"its handler makes no progress before {before}. If it is only slow, raise replay_timeout=."
