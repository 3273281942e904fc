"""Record how the jobs that a handler waits for have ended and in which order, and replay that.

Each ending is a note. A history that lacks one still resumes, because SDK 0.2.0 keeps none, and neither does a
half-full history unless it is an agent's.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace
from typing import Any

from runstate._operations.durable.engine import turns
from runstate._operations.durable.engine.calls import DurableCall
from runstate._operations.durable.history.rules import Record
from runstate._operations.durable.other_jobs import children, job_waits
from runstate._operations.durable.other_jobs.children import Child, Task, is_unfinished
from runstate._operations.durable.other_jobs.inferred.results import NOTE_STALL_SHARE, InferredResults
from runstate._runtime import clock
from runstate.errors import NotFoundError, RunstateError
from runstate.signals import AnyOf, Flag

POLL_SECONDS = 0.1  # between the checks of whether an ending must still be withheld
REPLAY_IDLE_SECONDS = 0.1  # for which a new ending waits for the next call of a replay


class InferredCall:
    """One call of `Job.result`. It counts as busy except in its long poll, which would hold up a `receive`."""

    def __init__(self, call: DurableCall, child: Child, seconds: float) -> None:
        self._call = call
        assert isinstance(call.routine.results, InferredResults)
        self._results = call.routine.results
        with call.store.lock:
            self._child = replace(child, id=self._results.notes.id_for(child.id, child.latest_id))
        self._seconds = seconds
        self._routine = call.routine
        self._store = call.store
        self._notes = self._results.notes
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
        if self._store.children.get(self._child.id):
            await children.check_access(self._call, self._child)
        note, is_final = self._recall()
        try:
            if note is None or not is_final:
                task = await self._wait(number, note)
                await children.load_result(self._call, self._child, task)
                if task is None or note is None or self._body(task) != _without_order(note):
                    return await self._keep(task, number, note)
            task = await children.task_of(self._call, self._child, note)
            await children.load_result(self._call, self._child, task)
        except NotFoundError:
            if note is None:
                self._note_ended()
                raise
            task = await children.task_of(self._call, self._child, note)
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

    def _needs_own_note(self, note: Record, task: Task) -> bool:
        """A retry of an agent keeps a handled failure only if the routine itself has noted it, and not just a step."""
        is_foreign_failure = note.parent != self._routine.number and task["state"] != "SUCCEEDED"
        return self._store.is_agent and is_foreign_failure and self._routine.replay.awaited is None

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
                await self._call.hand_over()
            finally:
                self._routine.note_returned(due)
        await turns.stop_at_last_result(self._call)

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
        since = execution.now()
        while not self._routine.is_closed:
            with self._store.lock:
                abandoned_after = self._notes.find_open(self._child.id)
                # Unless the routine has gone on beside this wait before, its next call may need the ending.
                if replay.is_next(note) or (abandoned_after is None and _is_call(replay.awaited)):
                    return
                if (start := replay.next_start(0)) is not None and (note is None or start.number < note.number):
                    self._notes.has_withheld = True  # otherwise it only waits for its turn among other endings
                turn = self._routine.waiting.setdefault(note, Flag())
            if abandoned_after and clock.monotonic() < self._began_at + abandoned_after + turns.TIMEOUT_MARGIN_SECONDS:
                execution.note_progress()  # its timeout will fire again
            stalls_at = max(since, execution.progress_at) + NOTE_STALL_SHARE * execution.stall_seconds
            if (seconds := stalls_at - execution.now()) <= 0:
                execution.note_progress()
                self._results.give_up_order()
                return
            longest = math.inf if abandoned_after == 0 else POLL_SECONDS  # thousands can be open at once
            await self._call.wait(AnyOf([turn, execution.end.closed]), min(max(seconds, POLL_SECONDS), longest))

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
                if is_unfinished(task):
                    wait.targets = [{"taskId": task["id"]}]
            if is_unfinished(task):
                if outdated is not None:  # the job has been retried
                    self._routine.note_returned(outdated)
                    with self._store.lock:
                        self._notes.note_open(child.id, after=outdated.number)
                task = await self._call.run(child.poll(job_waits.seconds_left(wait), wait))
        return None if is_unfinished(task) or job_waits.is_late(wait, task) else task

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
                self._warn_if_racing()
                return  # the next call may need this ending
        if outdated is None or routine.is_closed:
            return
        try:
            with self._store.lock:  # the endings before this one could not note that its job had been retried
                self._notes.note_open(self._child.id, after=outdated.number)
                self._results.write()
        except RunstateError as full:
            raise self._call.interrupt(full) from None

    def _warn_if_racing(self) -> None:
        if any(wait.routine is self._routine for wait in list(self._call.execution.job_waits)):
            self._store.warn_of_plain_rule(
                "unrecorded race",
                "has got one of several results while another branch was slow to replay, so its history may not show "
                "which came first. If they race, decide that inside a step. A job that begins under `runstate.agent` "
                "always records the order.",
            )

    async def _append(self, task: Task, *, ordered: bool) -> None:
        try:
            with self._store.lock:
                written = self._write(task, ordered=ordered)
        except RunstateError as full:
            raise self._call.interrupt(full) from None
        # Without an order, the caller need not wait, because the next record is written after this one.
        if ordered and written is not None:
            await self._call.hand_over(written)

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
        self._results.write()
        return self._store.append("note", routine.number, body | {"ordered": True} if ordered else body)[1]

    def _body(self, task: Task) -> dict[str, Any]:
        return children.ending_fields(self._store, self._child.id, task) | {"seenBy": self._task_id}


def _without_order(note: Record) -> dict[str, Any]:
    return {name: value for name, value in note.body.items() if name != "ordered"}


def _number(note: Record | None) -> int:
    return 0 if note is None else note.number


def _is_call(record: Record | None) -> bool:
    return record is not None and "key" in record.body
