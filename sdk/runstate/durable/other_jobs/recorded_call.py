"""One call of `Job.result` in a durable job. It returns in the turn of its record, or else after the replay."""

from __future__ import annotations

import asyncio
import json
import math
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from typing import Any

from runstate._core.runtime import awaiters, clock
from runstate._core.runtime.reporting import report_once
from runstate._core.runtime.signals import AnyOf, Flag, call_in
from runstate._core.session.session import Space
from runstate._core.work.charges import Refusal, note_refusal
from runstate._core.work.verdicts import classify
from runstate.durable.engine import failures, gate, stored_values, turns
from runstate.durable.engine.calls import DurableCall
from runstate.durable.history import exceptions
from runstate.durable.history.divergence import Made, describe
from runstate.durable.history.rules import Record, timeouts_of
from runstate.durable.history.store import Store
from runstate.durable.other_jobs import job_waits
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.pacing import Place
from runstate.durable.state.routines import JobWait, Routine
from runstate.durable.state.upcast_waits import Contender, is_polled
from runstate.errors import LeaseLostError, NonRetryableError, NotFoundError, RunstateError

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
        refusal_of: Returns the budget's refusal that the caller inherits from an ending, or None.
        check: Raises NotFoundError if the caller's handle may not see a recorded ending, which can be another handle's.
    """

    space: Space
    id: str
    latest_id: str
    queue_id: str
    read: Callable[[float], Coroutine[Any, Any, Task]]
    poll: Callable[[float, JobWait], Coroutine[Any, Any, Task]]
    refusal_of: Callable[[Task], Refusal | None]
    check: Callable[[], Coroutine[Any, Any, None]] | None = None


async def ending_of(routine: Routine, child: Child, seconds: float, *, blocking: bool) -> Task | None:
    """Return how a job has ended, or None if it has not within `seconds`."""
    call = DurableCall(routine, blocking=blocking)
    task = await call.guard(_RecordedCall(call, child, seconds).run(), busy=False)
    if blocking and _is_race_between_threads(routine):
        routine.warn_before_start("race", partial(_warn_of_race, routine))
    return task


class _AnsweredError(Exception):
    """Ends a request for a job whose ending another call has recorded meanwhile."""


class _RecordedCall:
    """It counts as busy except in its long poll, which would hold up a `receive`."""

    def __init__(self, call: DurableCall, child: Child, seconds: float) -> None:
        call.made = Made("result", child.id)
        self._call = call
        self._child = child
        self._seconds = seconds
        self._routine = call.routine
        self._store = call.store
        self._results = call.routine.results
        self._loop = None if call.blocking else asyncio.get_running_loop()
        self._answered = Flag()
        self._answer: Record | None = None
        self._place: Place | None = None
        self._contender: Contender | None = None
        with self._store.lock:
            origin = self._store.origin
            by_id = next((each for each in (child.latest_id, child.id) if each in origin.job_ids), None)
            self._name = by_id or self._results.name_of(child.id)
            self._number = self._results.count(self._name)
            # Waits with a timeout are counted apart, or a parallel one without could take the number of a timeout.
            self._timed_number = self._results.count(timeouts_of(self._name)) if seconds < math.inf else 0
            if self._timed_number and origin.lacks_results:
                self._timed_number = self._number

    async def run(self) -> Task | None:
        results = self._results
        with self._store.lock:
            timeout = results.find_miss(timeouts_of(self._name), self._timed_number)
            give_up = results.find_miss(self._name, self._number)
        try:
            if timeout is not None:
                late = await self._find_late_ending(timeout)
                await self._take_turn(timeout)
                return None if late is None else self._return(late, await self._task_of(late))
            if give_up is not None and await self._find_late_ending(give_up) is None:
                with self._routine.busy_with():
                    await turns.outlast(self._call, give_up.body["misses"][self._name][2])
            while (ending := self._find_ending()) is not None:
                if await self._is_current(ending):
                    return await self._replay(ending)
            return await self._wait_live()
        except asyncio.CancelledError:
            self._note_cancelled(timeout, is_expected=give_up is not None)
            raise

    def _find_ending(self) -> Record | None:
        """Return the ending that answers the call. Without one, the next to be recorded does."""
        with self._store.lock:
            if (ending := self._results.find_ending(self._name, self._number)) is None:
                self._results.pending[self._name].append(self._take_answer)
        return ending

    def _note_cancelled(self, timeout: Record | None, *, is_expected: bool) -> None:
        call = self._call
        with self._store.lock:
            ending = self._results.find_ending(self._name, self._number)
            own = timeout or (ending if ending is not None and ending.body["call"] == self._number else None)
            if own is not None:  # or the later records would wait for its turn
                self._routine.skip(own)
            if is_expected or not call.has_given_up or self._routine.line.is_reacting():
                return
            if own is not None and own is not self._answer:
                turns.note_unexpected_timeout(call, describe(own))
            elif self._routine.phase < Phase.CLOSED:
                with suppress(RunstateError):  # a full history fails at its next call
                    now = clock.monotonic()
                    self._results.note_miss(self._name, self._number, call.began_at, now, has_given_up=True)

    # ------------------------------------------------------------------ replaying

    async def _is_current(self, ending: Record) -> bool:
        """Return whether an ending still counts. A failure that nothing has followed gives way to a retry."""
        with self._store.lock:
            if ending.has_succeeded or self._results.is_handled(ending):
                return True
        task = await self._read_again()
        with self._store.lock:
            if task is not None and task["id"] != ending.body.get("task", {}).get("id"):
                self._results.forget(ending)
                self._routine.note_returned(ending)
            return self._results.is_valid(ending)

    async def _find_late_ending(self, miss: Record) -> Record | None:
        """Return the ending that replaces a miss, because the routine polls the job."""
        with self._store.lock:
            late = self._results.find_late_ending(self._name, self._number)
            if late is not None or self._call.execution.check is not None or not is_polled(self._store, miss):
                return late
        task = await self._read_again()
        with self._writing():
            if task is None or _is_unfinished(task) or not is_polled(self._store, miss):
                return None
            fields = _ending_fields(self._store, self._child.id, task)
            return self._results.record_late_ending(self._name, self._number, fields)

    async def _read_again(self) -> Task | None:
        """Return the present state of a job that has a note, or None if it has been deleted."""
        try:
            with self._routine.busy_with():
                return await self._call.run(self._child.read(math.inf))
        except NotFoundError:
            return None
        except RunstateError as error:  # the first run met none here, so the handler must not get it
            raise self._call.interrupt(error) from None

    async def _replay(self, ending: Record) -> Task:
        if "error" in ending.body:
            await self._take_turn(ending)
            raise exceptions.rebuild(ending.body["error"])
        task = await self._task_of(ending)
        if ending not in self._results.returned:  # otherwise the routine knows it, and a replay takes no turn either
            ending = await self._take_turn(ending)
        return self._return(ending, task)

    async def _task_of(self, ending: Record) -> Task:
        child = self._child
        try:
            await _check_access(self._call, child)
        except NotFoundError:
            if ending.body["call"] == self._number:
                self._routine.skip(ending)
            raise
        task = await _noted_task(self._call, child, ending)
        await _load_result(self._call, child, task)
        return self._with_new_ids(task) if ending.number in self._store.imported else task

    def _with_new_ids(self, task: Task) -> Task:
        """Return a task from before an import with the IDs that it has now."""
        return {**task, "id": self._child.id, "mailboxId": self._child.queue_id or task.get("mailboxId")}

    async def _take_turn(self, note: Record) -> Record:
        with self._routine.busy_with():
            if "unplaced" in note.body:
                await self._take_unrecorded_turn(note)
            else:
                await turns.take_turn(self._call, note)
            with self._writing():
                is_out_of_turn = self._results.is_out_of_turn(note)
                self._routine.note_returned(note)
                if is_out_of_turn:
                    note = self._move_here(note)
        await turns.stop_at_last_result(self._call)
        return note

    def _move_here(self, note: Record) -> Record:
        """The copy of a note no longer counts as imported, so it must have the present IDs."""
        if "task" not in note.body or note.number not in self._store.imported:
            return self._results.move_here(note)
        return self._results.move_here(note, child=self._child.id, task=self._with_new_ids(note.body["task"]))

    async def _take_unrecorded_turn(self, note: Record) -> None:
        """Like `turns.take_turn`, for an upcast note that the calls before it may depend on."""
        with self._store.lock:
            turn = self._routine.replay.due_call_before(note) or note
        await turns.wait_for_turn(self._call, turn)
        with self._contending():
            self._rank(note=note.number)
            if self._loop is not None:
                await asyncio.sleep(0)  # for the waits whose tasks were created together with this one
            await self._let_earlier_outcomes_pass()
            await self._call.hand_over()

    def _return(self, ending: Record, task: Task) -> Task:
        with self._store.lock:
            self._results.returned.add(ending)
            if task["state"] != "SUCCEEDED":
                self._results.failures[task["id"]].append(ending)
                self._routine.note_error()
        return task

    # ------------------------------------------------------------------ live work

    async def _wait_live(self) -> Task | None:
        call = self._call
        try:
            with self._routine.busy_with():
                await turns.wait_for_turn(call, self._results.live_from(self._name))
                gate.refuse_if_ended(call)
                if call.execution.check is not None:
                    await turns.stop_checking(call)
            with self._store.lock:
                failures.discard_doubted(self._routine)
            with self._contending() if self._results.gaps.exist else nullcontext():
                found = await self._look_up()
                with self._routine.busy_with():
                    self._rank(ended_at=found.get("endedAt", "") if isinstance(found, Mapping) else "")
                    await self._let_earlier_outcomes_pass()
                    return await self._record(found)
        finally:
            with self._store.lock:
                if self._take_answer in (pending := self._results.pending.get(self._name, [])):
                    pending.remove(self._take_answer)
            if self._place is not None:
                self._routine.line.leave(self._place, is_returned=False, has_branches=False)

    def _take_answer(self, ending: Record) -> None:
        """All waits for a job return together, as they do in a replay. So each gets its place in the line at once."""
        self._answer = ending
        self._place = None if self._loop is None else self._routine.line.join(self._loop)
        self._answered.set()

    async def _look_up(self) -> Task | RunstateError | None:
        """Return the job once it has ended, the error that keeps the call from knowing that, or None."""
        call = self._call
        child = self._child
        with self._store.lock:  # another routine may have an ending that has outlasted its job
            known = [note for note in self._store.children.get(child.id, ()) if "isReference" not in note.body]
        note = next((each for each in known if each.has_succeeded), None)
        try:
            if note is None:
                try:
                    task = await self._wait()
                    await _load_result(call, child, task)
                    return task
                except NotFoundError:
                    if not known:
                        raise
            await _check_access(call, child)
            task = await _noted_task(call, child, note or known[-1])
            await _load_result(call, child, task)
            return task
        except _AnsweredError:
            return None
        except RunstateError as error:
            if isinstance(error, LeaseLostError) or call.execution.job.has_ended or not classify(error).is_failure:
                raise call.interrupt(error) from None
            return error

    async def _wait(self) -> Task | None:
        call = self._call
        child = self._child
        async with job_waits.open_wait(call, child.space, f"{self._name}#{self._timed_number}", self._seconds) as wait:
            with self._routine.busy_with():
                task = await call.run(self._unless_answered(lambda: child.read(self._seconds)))
                if _is_unfinished(task):
                    wait.targets = [{"taskId": task["id"]}]
                    self._stop_contending()
            if _is_unfinished(task):
                task = await call.run(self._unless_answered(lambda: child.poll(job_waits.seconds_left(wait), wait)))
        return None if _is_unfinished(task) or job_waits.is_late(wait, task) else task

    async def _unless_answered(self, request: Callable[[], Coroutine[Any, Any, Task]]) -> Task:
        """Runs on the private loop."""
        sending = asyncio.ensure_future(request())
        remove = self._answered.add_callback(lambda: call_in(sending.get_loop(), sending.cancel))
        try:
            return await sending
        except asyncio.CancelledError:
            if self._answered.is_set():
                raise _AnsweredError from None
            raise
        finally:
            remove()

    async def _let_earlier_outcomes_pass(self) -> None:
        """During a replay, a new note is placed before the awaited record. So that must not be ahead in the line."""
        routine = self._routine
        while routine.replay.awaited is not None and routine.phase < Phase.CLOSED and self._answer is None:
            ahead = None if self._loop is None else routine.line.last(self._loop)
            if ahead is None and self._contender is not None:
                with self._store.lock:
                    ahead = self._results.gaps.ahead_of(self._contender)
            if ahead is None:
                return
            await self._call.wait(AnyOf([ahead, self._answered]))

    async def _record(self, found: Task | RunstateError | None) -> Task | None:
        """Record what the call has found, and return it. The next record is written later, so it need not wait."""
        call = self._call
        results = self._results
        with self._writing():
            is_own = self._answer is None
            if is_own and self._routine.phase < Phase.CLOSED:  # otherwise no call can follow
                self._write(found)
            if self._answer is None:
                results.pending[self._name].remove(self._take_answer)
        if self._answer is not None and not is_own:
            found = await self._task_of(self._answer)
        place = self._place
        self._place = None
        await call.hand_over(place=place)
        if isinstance(found, RunstateError):
            raise found
        return found if self._answer is None or found is None else self._return(self._answer, found)

    def _write(self, found: Task | RunstateError | None) -> None:
        results = self._results
        if found is None:
            name = timeouts_of(self._name)
            results.note_miss(name, self._timed_number, self._call.began_at, clock.monotonic(), has_given_up=False)
        elif isinstance(found, RunstateError):
            results.record_error(self._name, self._number, exceptions.describe(found))
        elif (refusal := self._child.refusal_of(found)) is not None:
            # No call can follow this. With a record, a step that is just starting could make the failure final.
            note_refusal(refusal, is_cap=True)
        else:
            results.record_ending(self._name, _ending_fields(self._store, self._child.id, found))

    # ------------------------------------------------------------------ races that an upcast history has not recorded

    @contextmanager
    def _contending(self) -> Iterator[None]:
        """Hold up the parallel waits that have no recorded turn, unless they are known to come first."""
        with self._store.lock:
            if self._routine.has_branches:
                self._contender = self._results.gaps.enter(self._name)
        try:
            yield
        finally:
            self._stop_contending()

    def _stop_contending(self) -> None:
        with self._store.lock:
            if self._contender is not None:
                self._results.gaps.leave(self._contender)
            self._contender = None

    def _rank(self, *, ended_at: str = "", note: int = 0) -> None:
        if (contender := self._contender) is None:
            return
        execution = self._call.execution
        with self._store.lock:
            contender.ended_at = ended_at
            contender.note = note
            contender.ranked.set()
            is_guess = self._results.gaps.is_guess(contender)
        if is_guess:
            report_once(
                f"job {execution.task_id} began under an SDK that did not record which of the jobs that it waited for "
                "ended first. It now gets their results in the order in which they ended, which can differ from its "
                f"first run. If they raced, check its outcome with `runstate explain {execution.task_id} --content`.",
                ("unrecorded race", execution.job.delivery.queue_id),
            )

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Hold the store's lock, and end the attempt if the history is full."""
        try:
            with self._store.lock:
                yield
        except RunstateError as full:
            raise self._call.interrupt(full) from None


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


# ------------------------------------------------------------------ the form in which a history keeps an ending


def _is_unfinished(task: Task) -> bool:
    return task["state"] in ("PENDING", "RUNNING")


def _ending_fields(store: Store, job_id: str, task: Task) -> dict[str, Any]:
    """Return the fields of a note that has a job's ending, or that refers to its large result."""
    names = _OF_SUCCESS if task["state"] == "SUCCEEDED" else _OF_FAILURE
    kept = deepcopy({name: task[name] for name in names if name in task})  # the handler may change its result
    if not (store.is_half_full and len(json.dumps(kept.get("outcome"))) > SMALL_RESULT_CHARACTERS):
        return {"child": job_id, "task": kept}
    del kept["outcome"]
    return {"child": job_id, "task": kept, "isReference": True}


async def _noted_task(call: DurableCall, child: Child, note: Record) -> Task:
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


async def _check_access(call: DurableCall, child: Child) -> None:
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


async def _load_result(call: DurableCall, child: Child, task: Task | None) -> None:
    """Read a result from the payload store before the ending takes its turn."""
    if task is not None and call.store.needs_read(task.get("outcome")):
        with call.routine.busy_with():
            await stored_values.load(call, child.space.session.config.payload_store, task["outcome"])
