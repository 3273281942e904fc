"""One step, wait or model call of a durable job: its records, and how it is interrupted.

The code is written once, as coroutines. For a blocking caller they never suspend, and `run_blocking` drives them.
They run in the caller's own task or thread, because a detour through the private loop could reorder calls.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import Any, TypeVar

from runstate._core.runtime import awaiters, clock, worker_loop
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.reporting import report, report_once
from runstate._core.runtime.signals import AnyOf, Flag, Signal, call_in, wait_async, wait_blocking
from runstate._core.runtime.threads import in_a_loop
from runstate._core.work.charges import note_paused
from runstate.durable.engine.queue_slots import QUEUE_SLOTS
from runstate.durable.history.content import failure_text, shorten
from runstate.durable.history.divergence import Made, Unmatched, digest
from runstate.durable.history.exceptions import REDACTED
from runstate.durable.history.rules import STARTS, Kind, Record
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.pacing import Place
from runstate.durable.state.restarts import Restart
from runstate.durable.state.routines import ENDED, Routine, current_runner
from runstate.errors import RunstateError

T = TypeVar("T")

LOGGED_CHARACTERS = 500  # of an error

# A branch may take this long between two calls, and then this many turns of the event loop. Time alone would not do,
# because each nested task costs a few turns, which other jobs can make slow.
IDLE_SECONDS = 0.1
IDLE_TURNS = 32
BLOCKED_LOOP_SECONDS = 1.0  # after which a thread assumes that the handler's loop is waiting for it


class Interrupted(BaseException):
    """Leaves the code of an attempt that must end. It is no `Exception`, so that frameworks let it pass."""


def run_blocking(call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine whose waits all block."""
    try:
        call.send(None)
    except StopIteration as done:
        value: T = done.value
        return value
    raise AssertionError("a blocking call was suspended")


class DurableCall:
    """A call in a routine. If it is `blocking`, so are its waits. Its methods raise Interrupted.

    Attributes:
        began_at: When it was made, by `clock.monotonic`.
        is_own: Whether the routine's own task or thread has made it.
        made: What it is, once it has been matched.
        start: Its start, once it has one.
        gave_up_after: The seconds after which its caller has given up on it in an earlier pass, or None.
        abandoned_after: The same for this pass.
        abandoned: Set with that, if the call has a start.
    """

    def __init__(self, routine: Routine, *, blocking: bool) -> None:
        self.routine = routine
        self.blocking = blocking
        self.execution = routine.execution
        self.store = routine.execution.store
        self.began_at = clock.monotonic()
        self.is_own = current_runner() is routine.runner
        self.made: Made | None = None
        self.start: Record | None = None
        self.gave_up_after: float | None = None
        self.abandoned_after: float | None = None
        self.abandoned = Flag()
        self._new_key: str | None = None  # its key, unless the history has its outcome or knows that it was given up

    async def wait(self, signal: Signal, seconds: float | None = None) -> None:
        """Wait for a signal, but no longer than the attempt lasts."""
        either = AnyOf([signal, self.execution.job.signal])
        if self.blocking:
            if not either.is_set():
                worker_loop.warn_if_blocking("a synchronous step or wait", "its async form, or `asyncio.to_thread`")
            wait_blocking(either, seconds)
        else:
            await wait_async(either, seconds)

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the private loop."""
        return run_sync(work) if self.blocking else await run_async(work)

    async def request(self, send: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine of the store on the private loop."""
        try:
            return await self.run(send)
        except RunstateError as error:
            raise self.interrupt(error) from None

    async def wait_while(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait for a condition to end, but no longer than `seconds` of the attempt's own time."""
        until = self.execution.now() + seconds
        while condition() and not self.execution.job.has_ended and self.execution.now() < until:
            await self.wait(Flag(), IDLE_SECONDS / 2)

    # ------------------------------------------------------------------ records

    def note_match(self, made: Made, key: str, record: Record | None, outcome: Record | None) -> dict[str, Any]:
        """Note what the call is. Return the fields with which a new record of it can explain a divergence."""
        self.made = made
        self.start = record if record is not None and record.kind in STARTS else None
        with self.store.lock:
            self.gave_up_after = self.routine.give_ups.recall(key, outcome, self.began_at)
        if self.gave_up_after is not None:
            self.execution.note_progress(self.gave_up_after)
        elif outcome is None:
            self._new_key = key
        if record is not None:
            return {}
        digests = digest(made)
        with self.store.lock:
            if self.routine.replay.awaited is not None:
                self.routine.unmatched.append(Unmatched(made, digests))
        return {"parts": digests, "own": self.is_own}

    async def append(
        self,
        kind: Kind,
        body: Mapping[str, Any],
        level: int = logging.WARNING,
        *,
        latest: Callable[[], Mapping[str, Any]] = dict,
        **fields: Any,
    ) -> Record:
        """Record something in the routine, and log it at `level` if it is a failure.

        `latest` returns more of the body, before any other thread can append. The write continues if the caller is
        cancelled.
        """
        try:
            with self.store.lock:
                self.routine.results.write()
                self.routine.facts.write()
                record, written = self.store.append(kind, self.routine.number, {**body, **latest()}, **fields)
                if self.routine.replay.awaited is not None:  # a step that has overtaken may free a permit now
                    self.execution.note_progress()
        except RunstateError as error:
            raise self.interrupt(error) from None
        if record.failed:  # before the write ends, or a crash could leave a record that no log has
            self._report_failure(record, level)
            self.routine.note_unwritten_error(written)
        if kind in STARTS:
            self.start = record
            await self.wait(written)
        else:
            await self.hand_over(written)
        if record.failed:
            self.routine.note_error()
        if isinstance(written.reason, RunstateError) and "missedAnswer" in written.reason.details:
            raise self.interrupt(Restart("one of its waits was answered just as it ended"))
        if written.reason is not None or not written.is_set():
            raise self.interrupt(written.reason)
        return record

    def _report_failure(self, record: Record, level: int) -> None:
        """Log an error, which a framework may show only to the model."""
        job_id, number = self.execution.task_id, record.ends or record.number
        what = "the call of model" if record.kind == "model" else "step"
        error = shorten(failure_text(record.body), LOGGED_CHARACTERS)
        if record.ends and REDACTED in str(record.body):  # a header's name cannot prove that its value is no data
            error += f" (the handler gets {REDACTED} in place of a credential from a model request's headers or URL)"
        report(f"job {job_id}: {what} {record.name!r} (record {number}) failed: {error}", level=level)

    def check_changes(self, check: Callable[[], Exception | None]) -> None:
        """End the attempt if `check` finds that the replay has not restored the arguments of a step."""
        with self.store.lock:
            error = check()
        if error is not None and not self.store.origin.may_lose_changes:
            raise self.interrupt(error)

    async def hand_over(self, written: Flag | None = None, place: Place | None = None) -> None:
        """Wait until an outcome is written, and the code has had time to react to the one before it."""
        if self.blocking:
            if written is not None:
                await self.wait(written)
            return
        line = self.routine.line
        with self.store.lock:
            place = place or line.join(asyncio.get_running_loop())
        is_returned = False
        try:
            if written is not None:
                await self.wait(written)
            if place.ahead is not None and not place.ahead.is_set():
                await self.wait(place.ahead)
            await asyncio.sleep(0)
            is_returned = True
        finally:
            line.leave(place, is_returned=is_returned, has_branches=self.routine.has_branches)

    async def discard_tails(self) -> bool:
        """Discard the records that may have caused the routine's failure, and return whether there were any."""
        with self.store.lock:
            doubtful = self.store.history.to_discard(self.routine.number, unanswered=self.execution.unanswered)
            written = self.store.discard_tails(doubtful)
        await self.wait(written)
        return bool(doubtful)

    # ------------------------------------------------------------------ ending

    async def drain(self) -> None:
        """Wait for the work that the routine has started, and for its records."""
        while running := self.awaitable(list(self.routine.running)):
            for ended in running:
                await self.wait(ended)
        await self.flush()

    async def flush(self) -> None:
        """Wait until the records so far are written."""
        with self.store.lock:
            written = self.store.flush()
        if not written.is_set():
            await self.wait(written)

    def awaitable(self, running: Sequence[Flag]) -> list[Flag]:
        """Return the work that can still end while this call waits. That of a stopped or blocked event loop cannot."""
        blocked = asyncio.get_running_loop() if self.blocking and in_a_loop() else None

        def can_run(task: asyncio.Task[Any] | None) -> bool:
            return task is None or (task.get_loop().is_running() and task.get_loop() is not blocked)

        if self.execution.job.has_ended:
            return []
        return [ended for ended in running if can_run(self.routine.running.get(ended))]

    def interrupt(self, cause: BaseException | None = None) -> Interrupted:
        """End the attempt with `cause`, or else only cut the routine short. Return the exception to raise."""
        execution = self.execution
        if execution.job.has_ended:
            cause = execution.job.refusal()
        if cause is not None:
            execution.end.stop(cause)
        if not self.abandoned.is_set():
            self.routine.cut_calls.add(self)
        return Interrupted("this attempt of the durable job has ended; let this exception pass")

    async def guard(self, work: Awaitable[T], *, busy: bool = True) -> T:
        """Surround a whole call. An interrupt reaches the user's code only after the call's siblings have finished.

        Otherwise that code would close their clients and event loops. The wait is bounded, because they may need a lock
        that it holds.
        """
        routine = self.routine
        routine.callers.add(current_runner())
        try:
            try:
                with routine.busy_with() if busy else nullcontext():
                    return await work
            except Interrupted:
                await self._let_siblings_finish()
                if not self._leave():
                    raise
        except asyncio.CancelledError:
            self._note_cancelled()
            raise
        raise asyncio.CancelledError  # in a thread too, because frameworks log any other BaseException of a tool

    async def _let_siblings_finish(self) -> None:
        routine = self.routine
        execution = self.execution
        for slot in QUEUE_SLOTS.get():
            slot.released.set()
        if not execution.job.has_ended:
            note_paused()
        await _let_siblings_continue(self)
        if not self.blocking:
            await _warn_of_plain_code(routine)
        until = execution.now() + execution.stall_seconds
        for ended in self.awaitable(list(routine.running)):
            while not (ended.is_set() or execution.job.has_ended) and (seconds := until - execution.now()) > 0:
                await self.wait(ended, max(seconds, IDLE_SECONDS / 2))
        if execution.end.is_postponed and not (self.blocking and in_a_loop()):
            await self.wait_while(lambda: any(call.is_paid for call in routine.busy.copy()), until - execution.now())
        _warn_of_cut_off_calls(routine)

    def _leave(self) -> bool:
        """Let the interrupt reach the routine's code. Return whether that is async.

        The code may then close its clients, so its further calls are refused.
        """
        routine = self.routine
        with self.store.lock:
            is_running = routine.state not in ENDED and routine in self.execution.routines
            if routine.state == "running":
                routine.state = "left"
            if is_running and self.execution.end.is_pausing:
                routine.give_ups.withdraw_waits()
        # A framework may run the call in a task that nobody awaits. But once a step's function has ended, its task
        # records the outcome, and its caller would mistake a cancellation for a failure.
        if (task := routine.task) is not None and is_running and (self.blocking or task is not asyncio.current_task()):
            call_in(task.get_loop(), task.cancel)
        return task is not None

    @property
    def has_given_up(self) -> bool:
        """Call this after a cancellation. Return whether the program is its cause, and not the end of the attempt."""
        return not (self.blocking or self.routine.phase is Phase.UNWINDING or self.execution.job.is_aborted)

    def _note_cancelled(self) -> None:
        routine = self.routine
        routine.runner = None
        if not self.has_given_up:
            return
        self.abandoned_after = clock.monotonic() - self.began_at
        with self.store.lock:
            if self._new_key is not None and routine.state not in ENDED and self.execution.check is None:
                routine.give_ups.record(self._new_key, self.abandoned_after, by_timer=not routine.line.is_reacting())
            if self.start is not None and self.execution.check is None:
                self.abandoned.set()
                routine.cut_calls.discard(self)
                routine.give_ups.note_orphaned(self.start)
                waits = set(self.store.history.open_waits(self.start))
                self.execution.end.withdraw(pause for pause in routine.pauses if pause.start in waits)


# ------------------------------------------------------------------ pacing the other branches
#
# After a wait, the other branches of a routine make calls until they are idle or the time is up. Otherwise a slow
# approval in one branch would hold up the work of all others until it arrives. The time is limited, or a loop of
# reminders would keep the attempt from ending.
#
# After an error, they start nothing until it has had time to end the routine. Otherwise the branch that gets the failed
# one's permit would start a step, which makes the error final. A branch could also start one while the error is being
# written. A replay gets that error at once, and may cancel the branch before it comes to the step.


async def _let_siblings_continue(call: DurableCall) -> None:
    """Return once the interrupt may reach the routine's code."""
    routine = call.routine
    execution = routine.execution
    turns = 0
    while routine.has_branches and routine.phase < Phase.CLOSED and turns < IDLE_TURNS:
        active_at = routine.active_at
        if execution.is_overdue or (call.blocking and in_a_loop()):
            execution.end.close()
        elif routine.busy or routine.running or clock.monotonic() < active_at + IDLE_SECONDS:
            turns = 0
            await call.wait(execution.end.closed, IDLE_SECONDS / 2)
        else:
            turns = turns + 1 if await _pass_turn(call) else IDLE_TURNS
            if routine.busy or routine.active_at != active_at:
                turns = 0


async def let_error_spread(call: DurableCall) -> None:
    """Return once a branch may start a call."""
    routine = call.routine
    turns = 0
    while routine.error_at is not None and routine.phase < Phase.CLOSED and not (call.blocking and in_a_loop()):
        if seconds_to_spread(routine):
            turns = 0
            await call.wait(routine.execution.end.closed, IDLE_SECONDS / 2)
        elif turns < IDLE_TURNS:
            turns = turns + 1 if await _pass_turn(call) else IDLE_TURNS
        else:
            routine.error_at = None


def seconds_to_spread(routine: Routine) -> float:
    """Return the time that the routine's last error has left to end it."""
    if routine.unwritten_errors:
        return IDLE_SECONDS
    error_at = routine.error_at
    return 0 if error_at is None else max(error_at + IDLE_SECONDS - clock.monotonic(), 0)


async def _pass_turn(call: DurableCall) -> bool:
    """Let the event loop of the other branches run once. Return False if there is none, or if it is blocked."""
    if not call.blocking:
        await asyncio.sleep(0)
        return True
    passed = Flag()
    if (task := call.routine.task) is not None and call_in(task.get_loop(), passed.set):
        await call.wait(passed, BLOCKED_LOOP_SECONDS)
    return passed.is_set()


# ------------------------------------------------------------------ work that a pause cuts off
#
# The job does not wake for such work, so without a warning it could sleep in silence.


def _warn_of_cut_off_calls(routine: Routine) -> None:
    """Report the unrecorded calls that are still running when a pause leaves the routine."""
    execution = routine.execution
    names = ", ".join(sorted({call.name for call in routine.busy.copy()} - {""}))
    if names and execution.is_overdue and execution.end.is_pausing and routine.phase is not Phase.UNWINDING:
        report(
            f"job {execution.task_id} pauses for a message before {names} has finished, so that "
            f"may start again at its next wake. After a wait, other branches continue for {execution.stall_seconds:g} "
            "s. Make the call inside a step, or raise replay_timeout=."
        )


async def _warn_of_plain_code(routine: Routine) -> None:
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
