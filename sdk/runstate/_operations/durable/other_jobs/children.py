"""Record how the jobs that a handler waits for have ended and in which order, and replay that.

Each ending is a note. A history that lacks one still resumes, because SDK 0.2.0 keeps none, and neither does a
half-full history unless it is an agent's.
"""

from __future__ import annotations

import asyncio
import json
import math
import threading
from collections.abc import Callable, Coroutine, Mapping
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from runstate._operations.durable import stored_values
from runstate._operations.durable.calls import NOTE_STALL_SHARE, TIMEOUT_MARGIN_SECONDS, DurableCall
from runstate._operations.durable.other_jobs import job_waits
from runstate._operations.durable.routines import JobWait, Routine
from runstate._operations.durable.rules import Record
from runstate._runtime import clock, joins
from runstate._runtime.reporting import report_once
from runstate._session.session import Space
from runstate._transport.encoding import drop_none
from runstate.errors import NonRetryableError, NotFoundError, RunstateError
from runstate.signals import AnyOf, Flag

Task = Mapping[str, Any]  # as the HTTP API returns it

POLL_SECONDS = 0.1  # between the checks of whether an ending must still be withheld
REPLAY_IDLE_SECONDS = 0.1  # for which a new ending waits for the next call of a replay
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
        read: Returns at once.
        poll: Returns when the job has ended, or at the timeout.
        check: Raises NotFoundError if the caller's handle may not see a recorded ending, which can be another handle's.
    """

    space: Space
    id: str
    read: Callable[[float], Coroutine[Any, Any, Task]]
    poll: Callable[[float, JobWait], Coroutine[Any, Any, Task]]
    check: Callable[[], Coroutine[Any, Any, None]] | None = None


async def ending_of(routine: Routine, child: Child, seconds: float, *, blocking: bool) -> Task | None:
    """Return how a job has ended, or None if it has not within `seconds`."""
    call = DurableCall(routine, blocking=blocking)
    task = await call.guard(_ResultCall(call, child, seconds).run(), busy=False)
    if blocking and _is_race_between_threads(routine):
        routine.warn_before_start("race", partial(_warn_of_race, routine))
    return task


def _is_race_between_threads(routine: Routine) -> bool:
    """Return whether the routine's thread takes the results of other threads in the order in which they wake up."""
    owner = routine.runner
    if not isinstance(owner, threading.Thread) or owner is threading.current_thread():
        return False
    return joins.takes_results_as_they_come(owner)


def _warn_of_race(routine: Routine) -> None:
    report_once(
        f"job {routine.execution.task_id} takes the results of other jobs in the order in which its threads get them. "
        "A replay can wake those threads in another order. Decide the race inside a step, or use `gather`.",
        ("race between threads", routine.execution.job.delivery.queue_id),
    )


class _ResultCall:
    """One call of `Job.result`. It counts as busy except in its long poll, which would hold up a `receive`."""

    def __init__(self, call: DurableCall, child: Child, seconds: float) -> None:
        self._call = call
        self._child = child
        self._seconds = seconds
        self._routine = call.routine
        self._store = call.store
        self._notes = call.routine.results
        self._task_id = call.execution.task_id
        self._began_at = clock.monotonic()

    async def run(self) -> Task | None:
        with self._store.lock:
            number = self._notes.count(self._child.id)
            timeout = self._notes.find_timeout(self._child.id, number) if self._seconds < math.inf else None
        if timeout is not None:
            self._notes.has_withheld = True
            self._skip_endings_before(timeout)  # the job has been retried since
            await self._play(timeout)
            return None
        if self._child.check is not None and self._store.children.get(self._child.id):
            await self._check(self._child.check())
        note, is_final = self._recall()
        try:
            if note is None or not is_final:
                task = await self._wait(number, note)
                await self._load_result(task)
                if task is None or note is None or self._body(task) != _without_order(note):
                    return await self._keep(task, number, note)
            task = await self._task_of(note)
            await self._load_result(task)
        except NotFoundError:
            if note is None:
                self._note_ended()
                raise
            task = await self._task_of(note)
        except asyncio.CancelledError:
            if note is not None:  # or the later calls would wait for its turn
                self._routine.note_returned(note)
            if not self._routine.is_unwinding:
                with self._store.lock:
                    self._notes.note_open(self._child.id, clock.monotonic() - self._began_at, _number(note))
            raise
        await self._play(note)
        self._note_ended()
        if self._needs_own_note(note, task):
            await self._append(task, ordered=False)
        return task

    async def _check(self, check: Coroutine[Any, Any, None]) -> None:
        try:
            with self._routine.busy_with():
                await self._call.run(check)
        except NotFoundError:
            raise
        except RunstateError as error:  # the first run met none here, so the handler must not get it
            raise self._call.interrupt(error) from None

    def _needs_own_note(self, note: Record, task: Task) -> bool:
        """A retry of an agent keeps a handled failure only if the routine itself has noted it, and not just a step."""
        is_foreign_failure = note.parent != self._routine.number and task["state"] != "SUCCEEDED"
        return self._store.is_agent and is_foreign_failure and self._routine.replay.awaited is None

    async def _load_result(self, task: Task | None) -> None:
        """An agent reads a result from the payload store before the ending takes its turn."""
        if task is not None and self._store.is_agent and self._store.needs_read(task.get("outcome")):
            with self._routine.busy_with():
                await stored_values.load(self._call, self._child.space.session.config.payload_store, task["outcome"])

    def _note_ended(self) -> None:
        with self._store.lock:
            self._notes.note_ended(self._child.id)

    # ------------------------------------------------------------------ replaying

    def _recall(self) -> tuple[Record | None, bool]:
        """Return the note of the job's ending, and whether it is final. Otherwise the job may have been retried.

        A failure is final once a step has followed it, or a replay that saw a later success would skip that step. It is
        not final after the replay has passed those steps, which may have retried the job. Neither is it for a retry of
        the caller, unless that is an agent and has not raised it.
        """
        replay = self._routine.replay
        with self._store.lock:
            if not (notes := self._store.children.get(self._child.id)):
                return None, False
            notes = [each for each in notes if each.parent == self._routine.number] or notes
            position = math.inf if (start := replay.next_start(0)) is None else start.number
            own = [each for each in notes if self._is_own(each) and each.number < position]
            # A failure that is not final gives way to the endings of its retries, which may have turns of their own.
            candidates = notes[notes.index((own or notes)[-1]) :]
            final = next(filter(self._is_final, candidates), None)
            note = final or notes[-1]
            self._skip_endings_before(note)
        return note, final is not None

    def _is_final(self, note: Record) -> bool:
        return note.body["task"]["state"] == "SUCCEEDED" or (self._is_own(note) and self._is_followed(note))

    def _is_followed(self, note: Record) -> bool:
        """Return whether a start has followed an ending. It has not if the routine first waited for a retry."""
        start = self._routine.replay.next_start(note.number)
        return start is not None and (self._notes.last_open(self._child.id, start.number) or 0) < note.number

    def _is_own(self, note: Record) -> bool:
        """Return whether this generation has seen an ending, or this routine of an agent may have handled it."""
        if note.body.get("seenBy") == self._task_id:
            return True
        is_raised = note.body["task"]["id"] in self._notes.raised
        return self._store.is_agent and note.parent == self._routine.number and not is_raised

    async def _task_of(self, note: Record) -> Task:
        """Return the task that a note has or refers to."""
        if "isReference" not in note.body:
            return dict(deepcopy(note.body["task"]))
        try:
            with self._routine.busy_with():
                return await self._call.run(self._child.read(math.inf))
        except NotFoundError:
            problem = NonRetryableError(
                f"failed to replay the result of job {self._child.id}: this job's history was more than half full, so "
                "it only refers to that job, which has been deleted since. Raise the ttl= of that job's queue. To send "
                "it again, retry this job with --from-step."
            )
            raise self._call.interrupt(problem) from None
        except RunstateError as error:  # the first run met none here, so the handler must not get it
            raise self._call.interrupt(error) from None

    def _skip_endings_before(self, note: Record) -> None:
        with self._store.lock:
            endings = self._store.children.get(self._child.id, [])
            self._routine.note_returned(*[each for each in endings if each.number < note.number])

    async def _play(self, note: Record) -> None:
        with self._routine.busy_with():
            if (due := self._routine.replay.find_due(note.number)) is None:
                if "task" in note.body:  # and not a timeout
                    await self._wait_until_seen(note)
                await self._call.run(asyncio.sleep(0))  # as slow as in earlier releases, whose jobs may rely on that
                return
            try:
                await self._wait_for_turn(due)
                if not self._call.blocking:
                    await asyncio.sleep(0)
            finally:
                self._routine.note_returned(due)
        if self._call.execution.check == "history" and self._routine.replay.awaited is None:
            await self._call.stop_checking()

    async def _wait_until_seen(self, note: Record) -> None:
        """If the routine has gone on without the job, withhold its ending until the place where one was first seen.

        The note that answers the call has no turn of its own if a step has made it, or if it replaces a failure.
        """
        with self._store.lock:
            opened = self._notes.last_open(self._child.id, note.number)
            seen = [each.number for each in self._store.children[self._child.id] if opened and each.number > opened]
            following = self._routine.replay.due_after(min(seen, default=0))
        if seen:
            await self._wait_for_turn(following)

    async def _wait_for_turn(self, note: Record | None) -> None:
        """Withhold an ending until the earlier records have been returned. For a new ending, that is all of them."""
        execution = self._call.execution
        replay = self._routine.replay
        since = clock.monotonic()
        while not self._routine.is_closed:
            with self._store.lock:
                abandoned_after = self._notes.find_open(self._child.id)
                # Unless the routine has gone on beside this wait before, its next call may need the ending.
                if replay.is_next(note) or (abandoned_after is None and _is_call(replay.awaited)):
                    return
                if (start := replay.next_start(0)) is not None and (note is None or start.number < note.number):
                    self._notes.has_withheld = True  # otherwise it only waits for its turn among other endings
                turn = self._routine.waiting.setdefault(note, Flag())
            if abandoned_after and clock.monotonic() < self._began_at + abandoned_after + TIMEOUT_MARGIN_SECONDS:
                execution.progress_at = max(execution.progress_at, clock.monotonic())  # its timeout will fire again
            stalls_at = max(since, execution.progress_at) + NOTE_STALL_SHARE * execution.stall_seconds
            if clock.monotonic() >= stalls_at:
                execution.progress_at = clock.monotonic()
                self._routine.skip_notes(is_stalled=True)
                return
            longest = math.inf if abandoned_after == 0 else POLL_SECONDS  # thousands can be open at once
            await self._call.wait(AnyOf([turn, execution.end.closed]), min(stalls_at - clock.monotonic(), longest))

    # ------------------------------------------------------------------ live work

    async def _wait(self, number: int, outdated: Record | None) -> Task | None:
        child = self._child
        with self._store.lock:
            seconds = self._notes.limit_timeout(child.id, number, self._seconds)
            if outdated is None:
                self._notes.note_open(child.id)
        async with job_waits.open_wait(self._call, child.space, f"{child.id}#{number}", seconds) as wait:
            with self._routine.busy_with():
                task = await self._call.run(child.read(self._seconds))
                if _is_unfinished(task):
                    wait.targets = [{"taskId": task["id"]}]
            if _is_unfinished(task):
                if outdated is not None:  # the job has been retried
                    self._routine.note_returned(outdated)
                    with self._store.lock:
                        self._notes.note_open(child.id, after=outdated.number)
                task = await self._call.run(child.poll(job_waits.seconds_left(wait), wait))
        return None if _is_unfinished(task) or job_waits.is_late(wait, task) else task

    async def _keep(self, task: Task | None, number: int, outdated: Record | None) -> Task | None:
        """Record an ending or a timeout, and return it in its turn."""
        job_id = self._child.id
        routine = self._routine
        with routine.busy_with():
            if outdated is not None:
                await self._replace(outdated)
            was_open = self._notes.find_open(job_id) is not None
            is_late = self._notes.find_open(job_id, _number(outdated)) is not None
            if not self._store.omits_child_notes:
                if is_late:
                    await self._wait_for_turn(None)
                elif task is not None and routine.has_branches:
                    await self._let_replay_end(outdated)
            if task is None:
                with self._store.lock:
                    self._notes.note_timeout(job_id, number, self._began_at, clock.monotonic())
            else:
                await self._append(task, ordered=routine.replay.awaited is None if was_open else routine.has_branches)
        return task

    async def _replace(self, outdated: Record) -> None:
        """Take the turn of a failure. The endings that wait behind it come first, or a race could change."""
        routine = self._routine
        if routine.replay.find_due(outdated.number) is None:
            return
        await self._wait_for_turn(outdated)
        with self._store.lock:
            following = routine.replay.due_after(outdated.number)
            is_holding_up = routine.replay.awaited is outdated
            while following is not None and following.kind == "note" and following in routine.waiting:
                following = routine.replay.due_after(following.number)
            routine.note_returned(outdated)
        if is_holding_up:
            await self._wait_for_turn(following)

    async def _let_replay_end(self, outdated: Record | None) -> None:
        """Hold a new ending back while other branches replay, because open waits are noted only after a replay."""
        routine = self._routine
        while (awaited := routine.replay.awaited) is not None:
            with self._store.lock:
                ended = routine.waiting.setdefault(None, Flag())
            await self._call.wait(ended, REPLAY_IDLE_SECONDS)
            if routine.replay.awaited is awaited:
                return  # the next call may need this ending
        if outdated is None or routine.is_closed:
            return
        try:
            with self._store.lock:  # the endings before this one could not note that its job had been retried
                self._notes.note_open(self._child.id, after=outdated.number)
                routine.write_child_notes()
        except RunstateError as full:
            raise self._call.interrupt(full) from None

    async def _append(self, task: Task, *, ordered: bool) -> None:
        try:
            with self._store.lock:
                written = self._write(task, ordered=ordered)
        except RunstateError as full:
            raise self._call.interrupt(full) from None
        # Without an order, the caller need not wait, because the next record is written after this one.
        if ordered and written is not None:
            await (self._call.wait(written) if self._call.blocking else self._call.wait_in_order(written))

    def _write(self, task: Task, *, ordered: bool) -> Flag | None:
        routine = self._routine
        body = self._body(task)
        self._notes.note_ended(self._child.id)
        notes = self._store.children.get(self._child.id, [])
        is_known = any(each.parent == routine.number and _without_order(each) == body for each in notes)
        if is_known or routine.execution.end.closed.is_set():
            return None
        if self._store.omits_child_notes:
            if ordered or task["state"] != "SUCCEEDED":  # a lone result is the same when it is read again
                self._notes.note_unrecorded_ending()
            return None
        routine.write_child_notes()
        return self._store.append("note", routine.number, body | {"ordered": True} if ordered else body)[1]

    def _body(self, task: Task) -> dict[str, Any]:
        names = _OF_SUCCESS if task["state"] == "SUCCEEDED" else _OF_FAILURE
        kept = deepcopy({name: task[name] for name in names if name in task})  # the handler may change its result
        body: dict[str, Any] = {"child": self._child.id, "task": kept, "seenBy": self._task_id}
        if self._store.is_half_full and len(json.dumps(kept.get("outcome"))) > SMALL_RESULT_CHARACTERS:
            del kept["outcome"]
            body["isReference"] = True
        return body


def _without_order(note: Record) -> dict[str, Any]:
    return {name: value for name, value in note.body.items() if name != "ordered"}


def _number(note: Record | None) -> int:
    return 0 if note is None else note.number


def _is_call(record: Record | None) -> bool:
    return record is not None and "key" in record.body


def _is_unfinished(task: Task) -> bool:
    return task["state"] in ("PENDING", "RUNNING")


def rename(routine: Routine, old_id: str, new_id: str, queue_id: str) -> None:
    """Let an ending from before an import answer for the ID that its job has now."""
    store = routine.execution.store
    with store.lock:
        store.former_ids[new_id] = old_id
        if notes := store.imported_children.get(old_id):
            task = {**notes[-1].body["task"], "id": new_id, "mailboxId": queue_id}
            body = {"task": task, **drop_none(isReference=notes[-1].body.get("isReference"))}
            store.children.setdefault(new_id, [replace(note, body=body) for note in notes])
