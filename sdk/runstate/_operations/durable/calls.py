"""One step, wait or model call of a durable job: its turn in the replay, its records, and how it is interrupted.

The code is written once, as coroutines. For a blocking caller they never suspend, and `run_blocking` drives them.
They run in the caller's own task or thread, because a detour through the private loop could reorder calls.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import math
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, NoReturn, TypeVar

from runstate._operations.billing.charges import note_paused
from runstate._operations.consuming.delays import DELAY_SECONDS_MAX, RetryLater
from runstate._operations.durable import cut_off
from runstate._operations.durable.branches import IDLE_SECONDS, let_siblings_continue
from runstate._operations.durable.content import failure_text, shorten
from runstate._operations.durable.exceptions import REDACTED
from runstate._operations.durable.queue_slots import QUEUE_SLOTS
from runstate._operations.durable.restarts import LEFT_BEHIND, UNFIT_RESULT, Restart
from runstate._operations.durable.routines import OTHER_JOBS, Routine, RoutineState, current_runner
from runstate._operations.durable.rules import HANDLER, STARTS, Kind, Match, Record
from runstate._operations.durable.warnings.divergence import (
    BLOCKED_LOOP,
    CHANGED_QUESTION,
    NO_MODEL_CALL,
    Made,
    Unmatched,
    describe,
    digest,
    explain,
)
from runstate._runtime import clock, worker_loop
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.reporting import report, report_once
from runstate._runtime.sync_bridge import in_a_loop
from runstate.errors import DivergedError, RunstateError
from runstate.signals import AnyOf, Flag, Signal, call_in, wait_async, wait_blocking

T = TypeVar("T")

TIMEOUT_MARGIN_SECONDS = 1.0  # by which a caller's timeout may fire later than it did the first time
CERTAIN_STALL_SECONDS = 1.0  # replaces `stall_seconds` if the task or thread that made the awaited call is waiting
TRIAL_STALL_SECONDS = 3.0  # replaces it for a new call after a late result, which the history may not fit
NOTE_STALL_SHARE = 0.5  # of `stall_seconds`, so that a note gives way before any other call finds the replay stuck
UNREAD_SECONDS = 3.0  # for which a stream that nobody reads may hold up a step without a warning
LOGGED_CHARACTERS = 500  # of an error

logger = logging.getLogger("runstate")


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
        abandoned_after: The seconds after which its caller was cancelled although the attempt went on, or None.
    """

    def __init__(self, routine: Routine, *, blocking: bool) -> None:
        self.routine = routine
        self.blocking = blocking
        self.execution = routine.execution
        self.store = routine.execution.store
        self.abandoned_after: float | None = None
        self._began_at = clock.monotonic()
        self._is_own = current_runner() is routine.runner
        self._made: Made | None = None
        self._starting: Flag | None = None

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

    # ------------------------------------------------------------------ replaying

    def note_match(self, made: Made, record: Record | None) -> dict[str, Any]:
        """Note what the call is. Return the fields with which a new record of it can explain a divergence."""
        self._made = made
        if record is not None:
            return {}
        parts = digest(made)
        with self.store.lock:
            if self.routine.replay.awaited is not None:
                self.routine.unmatched.append(Unmatched(made, parts))
        return {"parts": parts, "own": self._is_own}

    async def prepare(self, match: Match) -> None:
        """Do what a request's match requires before it is replayed or sent."""
        if match.guessed and not self.execution.has_guessed:
            self.execution.has_guessed = True
            logger.info(
                "%s replays a response although its request has changed, because the conversation is the same",
                self.execution.job.delivery.lease.label,
            )
        if match.note is not None:
            await self.append("note", match.note)
        if match.restart:
            raise self.interrupt(Restart("a response may have gone to the wrong request"))

    async def play(self, *records: Record | None) -> None:
        """Wait until each record may be returned. A cancelled caller's are skipped, or they would block the others.

        The check of an unfinished job withholds a routine's last result, because the code after it may never have run.
        """
        left = [record for record in records if record is not None]
        has_result = bool(left) and left[-1].kind not in STARTS
        try:
            while left:
                await self._wait_for_turn(left[0])
                if not self.blocking:
                    await asyncio.sleep(0)  # as a live call does, or parallel tasks would run in another order
                self.routine.note_returned(left.pop(0))
        finally:
            self.routine.note_returned(*left)
        if self.execution.check == "history" and has_result and self.routine.replay.awaited is None:
            await self.stop_checking()

    async def outlast(self, seconds: float) -> None:
        """Withhold an outcome whose caller timed out after `seconds`, or the replay would take another branch."""
        until = self._began_at + seconds + TIMEOUT_MARGIN_SECONDS
        self.execution.progress_at = max(self.execution.progress_at, until)
        await self.wait(self.execution.end.closed, max(until - clock.monotonic(), 0))
        if self.execution.end.closed.is_set():
            raise self.interrupt()

    async def let_replays_finish(self) -> None:
        """Wait until other unfinished steps have replayed their records, unless they stall.

        Otherwise a step that sends reminders until this wait ends would stop before its last record, and diverge.
        """
        execution = self.execution
        while clock.monotonic() < execution.progress_at + CERTAIN_STALL_SECONDS and execution.is_replaying():
            await self.wait(execution.end.closed, IDLE_SECONDS / 10)
            if self.routine.is_closed:
                return

    async def _wait_for_turn(self, record: Record | None) -> None:
        """Wait until the earlier records of the routine have been returned. For None, that is all of them."""
        execution = self.execution
        since = clock.monotonic()
        while True:
            with self.store.lock:
                if self.routine.replay.is_next(record):
                    return
                if execution.end.closed.is_set() or execution.job.has_ended:
                    raise self.interrupt()
                awaited = self.routine.replay.awaited
                assert awaited is not None
                is_certain = self._is_own and bool(awaited.body.get("own"))
                stall = min(execution.stall_seconds, CERTAIN_STALL_SECONDS if is_certain else math.inf)
                if awaited.kind == "note":
                    stall *= NOTE_STALL_SHARE
                elif record is None and any(each.results.has_deviated for each in self.routine.lineage()):
                    stall = min(stall, TRIAL_STALL_SECONDS)
                seconds = max(since, execution.progress_at) + stall - clock.monotonic()
                if seconds <= 0 and awaited.kind == "note":
                    self.routine.skip_notes(is_stalled=True)
                    continue
                if seconds <= 0:
                    raise self.interrupt(self._end_stuck_replay(awaited, is_certain=is_certain))
                turn = self.routine.waiting.setdefault(record, Flag())
            await self.wait(AnyOf([turn, execution.end.closed]), seconds)

    def _end_stuck_replay(self, awaited: Record, *, is_certain: bool) -> Exception:
        if any(each.results.restore() for each in self.routine.lineage()):
            return Restart(UNFIT_RESULT)
        replay, job_id = self.routine.replay, self.execution.task_id
        cause = explain(awaited, self.routine.unmatched, self._made)
        blocked = f" {BLOCKED_LOOP}" if self.blocking and in_a_loop() and not is_certain else ""
        if self.execution.check != "result" and (tail := replay.to_discard_if_stuck()):
            self.store.discard(tail)
            report(
                f"job {job_id} restarts and pays again from {describe(tail[0])} on, because its handler did not "
                f"repeat that call. {cause}{blocked}"
            )
            return Restart(f"it did not repeat {describe(tail[0])}")
        then = replay.next_start(awaited.number)
        within = "" if is_certain else f" within {self.execution.stall_seconds:g} s"
        after = "" if then is None else f", and {describe(then)} comes after it"
        problem = f"the handler did not repeat {describe(awaited)}{within}{after}. {cause}"
        has_model_call = any(each.kind == "model" for each in self.store.history.records_with("key"))
        if not (has_model_call or cause == CHANGED_QUESTION):
            problem += f" {NO_MODEL_CALL}"
        problem += blocked  # last, because an unmetered model is the likelier cause
        if self.execution.check is not None:
            return DivergedError(problem)
        return DivergedError(
            f"{problem} If its code has changed, raise "
            f"the queue's version=, keep the old code for `runstate.job_version() <= {self.store.version}`, and retry "
            "the job. Otherwise it may depend on a value that no step returned, such as the time, a tool's result or a "
            'session: see "Replayable handlers" in the manual. To repeat all work '
            f"from there, including side effects and approvals, run `runstate retry {job_id} --from-step "
            f"{awaited.ends or awaited.number}`.{'' if is_certain else ' If it is only slow, raise replay_timeout=.'}"
        )

    # ------------------------------------------------------------------ live work

    async def go_live(self, start: Record | None = None, *, after_responses: bool = False) -> None:
        """Wait until the replay has ended. `after_responses` also waits until open streams are recorded.

        Otherwise a crash could lose the reply that asked for the work. A check enters only a step that has records.
        """
        await self._wait_for_turn(None)
        if self.execution.check is not None and not (start and self.store.history.has_calls(start.number)):
            await self.stop_checking()
        for slot in QUEUE_SLOTS.get():
            await self.wait(AnyOf([slot.request(), self.execution.end.closed]))
            slot.raise_if_refused()
        if after_responses:
            await self._wait_for_responses()
        if self.routine.is_closed:
            self._warn_if_left_behind()
            raise self.interrupt()
        if self.store.is_agent:  # any other job may first tell its customer in a step, as it could with SDK 0.4.0
            self.raise_if_cut_short_by_cap()
        if self.execution.stopping.is_set():
            raise self.interrupt(RetryLater(0))
        try:
            with self.store.lock:
                self.store.require_room()
        except RunstateError as error:
            raise self.interrupt(error) from None

    async def _wait_for_responses(self) -> None:
        for ended, is_unread in self.routine.responses.copy().items():
            while await self._wait_for([ended], UNREAD_SECONDS) and not ended.is_set():
                if is_unread():
                    report_once(
                        f"job {self.execution.task_id} cannot start a step or a wait until a model's stream has ended, "
                        "and nothing reads that stream meanwhile. Read it to its end or close it first, and call no "
                        "step or `receive` inside its loop.",
                        ("unread stream", self.execution.job.delivery.queue_id),
                    )

    def raise_if_cut_short_by_cap(self) -> None:
        """With `fail_at_cap`, record nothing more of a routine that has caught the refusal of a spent budget.

        A replay would not meet the refusal again, so the job would succeed with what the routine had made of it.
        """
        if self.execution.job.fails_at_cap and (cap := self.routine.refusals.cap) is not None:
            raise self.interrupt(copy.copy(cap)) from None

    async def stop_checking(self) -> NoReturn:
        """End a branch of a check that has nothing left to replay. Like a wait, it lets the others continue."""
        execution = self.execution
        if execution.check == "history":
            self.routine.pause("", clock.monotonic() + DELAY_SECONDS_MAX)
            raise self.interrupt()
        if not self.blocking:  # a call that was cancelled the first time has no record, and is cancelled again
            await self.wait(execution.end.closed, execution.stall_seconds)
        if execution.end.closed.is_set() or self._made is None:
            raise self.interrupt()
        raise self.interrupt(DivergedError(f"the handler comes to {describe(self._made)}, which has no record."))

    def _warn_if_left_behind(self) -> None:
        """Report a call that is refused only because it came too late after a wait.

        Clean-up code stays quiet, and so does a framework that has swallowed the interrupt and calls the model again.
        """
        execution, made = self.execution, self._made
        if made is None or not execution.end.is_pausing or execution.job.has_ended:
            return
        if self.routine.state is RoutineState.LEFT:
            is_late = made.kind != "model" and sys.exc_info()[1] is None
        else:
            is_late = self.routine.is_unwinding or execution.is_overdue
        if is_late and execution.end.restarts_for_late_calls(has_appended=self.store.has_appended):
            execution.end.note_restart(Restart(LEFT_BEHIND))
        elif is_late and any(each.topics for each in self.routine.lineage()):  # a pause for jobs wakes by itself
            report(
                f"job {execution.task_id} pauses for a message, so its parallel call of "
                f"{made.name!r} starts only at its next wake. After a wait, other branches continue only while they "
                f"run steps, model calls or `once`, and for {execution.stall_seconds:g} s. Make each tool a step, "
                "give each a thread or make it async, or raise replay_timeout=."
            )

    async def append(self, kind: Kind, body: Mapping[str, Any], level: int = logging.WARNING, **fields: Any) -> Record:
        """Record something in the routine, and log it at `level` if it is a failure.

        The write continues if the caller is cancelled.
        """
        try:
            with self.store.lock:
                # A step's error is no progress, because the step may poll for what its caller has gone without.
                if kind != "note" and not (kind == "outcome" and fields.get("failed")):
                    self.routine.note_progress()
                self.routine.write_child_notes()
                record, written = self.store.append(kind, self.routine.number, body, **fields)
        except RunstateError as error:
            raise self.interrupt(error) from None
        if record.failed:  # before the write ends, or a crash could leave a record that no log has
            self._report_failure(record, level)
        await (self.wait(written) if self.blocking or kind in STARTS else self.wait_in_order(written))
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

    async def wait_in_order(self, written: Flag) -> None:
        """Return records one at a time, as `play` does. Callers that resumed together could overtake each other."""
        loop = asyncio.get_running_loop()
        returned = Flag()
        previous = self.routine.returning.get(loop)
        self.routine.returning[loop] = returned
        try:
            await self.wait(written)
            if previous is not None and not previous.is_set():
                await self.wait(previous)
            await asyncio.sleep(0)
        finally:
            returned.set()

    async def discard_tails(self) -> bool:
        """Discard the records that may have caused the routine's failure, and return whether there were any."""
        with self.store.lock:
            doubtful = self.store.history.to_discard(self.routine.number, unanswered=self.execution.unanswered)
            written = self.store.discard(doubtful)
        await self.wait(written)
        return bool(doubtful)

    @contextmanager
    def starting(self) -> Iterator[None]:
        """Count the call as running from now until `start` takes over.

        Otherwise a sibling's error could end the attempt in between, and the work would run without being recorded.
        """
        self._starting = self.routine.track(None if self.blocking else asyncio.current_task())
        try:
            if self.routine.is_closed:  # another thread has closed it since `go_live`
                raise self.interrupt()
            yield
        finally:
            self._end_starting()

    def _end_starting(self) -> None:
        if self._starting is not None:
            self._starting.set()

    async def start(self, work: Coroutine[Any, Any, T], *, cancellable: bool = False) -> T:
        """Run a step or a model call. It outlives a cancelled caller, or the next attempt would repeat it.

        `cancellable` work is cancelled with its caller, unless an interrupt may be the cause.
        """
        if self.blocking:
            ended = self.routine.track()
            self._end_starting()
            try:
                return await work
            finally:
                ended.set()
        task = asyncio.ensure_future(work)
        self.routine.track_task(task)
        self._end_starting()
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            if not self.routine.is_unwinding:
                self.abandoned_after = clock.monotonic() - self._began_at
                if cancellable:
                    task.cancel()
            raise
        return task.result()

    async def run_routine(self, function: Callable[[], Awaitable[T]]) -> T:
        """Run the routine's own function. It returns only after all its records have been replayed."""
        self.routine.task = None if self.blocking else asyncio.current_task()
        self.routine.runner = current_runner()
        self._is_own = True
        with self.routine.entered():
            value = await function()
        if self.routine.pauses and self.routine.state is RoutineState.CUT_SHORT:
            remedy = "Use `runstate.receive_any(topics, timeout=...)` for the first of several messages."
            if self.routine.pauses[0].name == OTHER_JOBS:
                remedy = "With pause_after=, put long work beside a wait for a job into a step."
            report(
                f"job {self.execution.task_id} sleeps until its wait for {self.routine.pauses[0].name!r} ends, "
                f"although the code around that wait has returned. Nothing wins a race against a wait. {remedy}"
            )
        self.routine.skip_notes(is_stalled=False)
        await self._wait_for_turn(None)
        if self.routine.state is RoutineState.RUNNING and not self.routine.is_unwinding:
            self._raise_if_model_has_failed()
        return value

    def _raise_if_model_has_failed(self) -> None:
        """Some clients end a stream without raising its error, so that the routine returns an empty answer."""
        with self.store.lock:
            has_open_stream = bool(self.routine.responses)
            failure = self.store.history.unhandled_failure(self.routine.number)
        if failure is None or has_open_stream:  # which is a later call, although it has no record yet
            return
        who = "its handler" if self.routine.number == HANDLER else "a step"
        text = shorten(failure_text(failure.body), LOGGED_CHARACTERS)
        problem = f"{who} returned although its last call of model {failure.name!r} had failed ({text})"
        if self.store.is_agent:
            raise RuntimeError(f"{problem}. To go on without that answer, call another model or a step after it.")
        self.store.warn_of_plain_rule(
            "hidden model error",
            f"may get an incomplete result, because {problem}. To fail such attempts, define its queue with "
            "`runstate.agent`.",
        )

    # ------------------------------------------------------------------ ending

    async def drain(self) -> None:
        """Wait for the work that the routine has started, and for its records."""
        while await self._wait_for(list(self.routine.running)):
            pass
        await self.flush()

    async def flush(self) -> None:
        """Wait until the records so far are written."""
        with self.store.lock:
            written = self.store.flush()
        if not written.is_set():
            await self.wait(written)

    async def _wait_for(self, running: Sequence[Flag], seconds: float | None = None) -> bool:
        """Wait for running work, unless its event loop cannot run meanwhile. Return whether there was any."""
        blocked = asyncio.get_running_loop() if self.blocking and in_a_loop() else None
        began = clock.monotonic()
        waited = False
        for ended in running:
            loop = None if (task := self.routine.running.get(ended)) is None else task.get_loop()
            if not self.execution.job.has_ended and (loop is None or (loop.is_running() and loop is not blocked)):
                waited = True
                await self.wait(ended, None if seconds is None else max(began + seconds - clock.monotonic(), 0))
        return waited

    def interrupt(self, cause: BaseException | None = None) -> Interrupted:
        """End the attempt with `cause`, or with the one that it has. Return the exception to raise."""
        execution = self.execution
        if execution.job.has_ended:
            cause = execution.job.refusal()
        if cause is not None:
            execution.end.stop(cause)
        for routine in self.routine.lineage():
            routine.advance(RoutineState.CUT_SHORT)
        return Interrupted("this attempt of the durable job has ended; let this exception pass")

    async def guard(self, work: Awaitable[T], *, busy: bool = True) -> T:
        """Surround a whole call. An interrupt reaches the user's code only after the call's siblings have finished.

        Otherwise that code would close their clients and event loops. The wait is bounded, because they may need a lock
        that it holds.
        """
        self.routine.callers.add(current_runner())
        try:
            with self.routine.busy_with() if busy else nullcontext():
                return await work
        except asyncio.CancelledError:
            self.routine.runner = None
            raise
        except Interrupted:
            for slot in QUEUE_SLOTS.get():
                slot.released.set()
            if not self.execution.job.has_ended:
                note_paused()
            await let_siblings_continue(self.routine, self.wait, blocking=self.blocking)
            if not self.blocking:
                await cut_off.warn_of_plain_code(self.routine)
            await self._wait_for(list(self.routine.running), self.execution.stall_seconds)
            cut_off.warn_of_calls(self.routine)
            self.routine.advance(RoutineState.LEFT)
            if (task := self.routine.task) is None:
                raise
            # A framework may run the call in a task that nobody awaits. But once a step's function has ended, its task
            # records the outcome, and its caller would mistake a cancellation for a failure.
            is_running = self.routine in self.execution.routines
            if is_running and (self.blocking or task is not asyncio.current_task()):
                call_in(task.get_loop(), task.cancel)
        raise asyncio.CancelledError  # in a thread too, because frameworks log any other BaseException of a tool
