"""What a routine has seen of other jobs. Each such fact is a note, so a replay infers nothing.

An *ending* is a job's result or failure, or the error of the wait for it. A *miss* is a wait that has timed out, or
that a timer of its caller has cancelled. Hold the store's lock.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from runstate._operations.consuming.delays import RetryLater
from runstate._operations.consuming.verdicts import failed_job_ids
from runstate._operations.durable.engine.early_errors import find_unread
from runstate._operations.durable.history.rules import Record, timeouts_of
from runstate._operations.durable.state.routines import Routine

REPEATED_DELAY_SECONDS_MAX = 2.0  # of a polling loop's own delays, which a replay repeats


def has_succeeded(ending: Record) -> bool:
    return "task" in ending.body and ending.body["task"]["state"] == "SUCCEEDED"


@dataclass
class _Misses:
    """Consecutive waits for one job that have missed it since the routine's last record.

    Attributes:
        last_quick: The last wait that a replay reaches within `REPEATED_DELAY_SECONDS_MAX`.
        seconds: After how long their callers gave up, or None if they timed out.
        delay: The seconds that a replay would take for them.
        ended_at: When the last one ended.
    """

    first: int
    last: int
    last_quick: int
    seconds: float | None
    delay: float
    ended_at: float


class RecordedResults:
    """The notes of one pass through a routine.

    Attributes:
        pending: By job, what answers each wait that has no ending yet.
        returned: The endings that have reached a caller.
        failures: Those of failed jobs, by the ID that their caller got.
    """

    def __init__(self, routine: Routine) -> None:
        self.pending: defaultdict[str, list[Callable[[Record], None]]] = defaultdict(list)
        self.returned: set[Record] = set()
        self.failures: defaultdict[str, list[Record]] = defaultdict(list)
        self._routine = routine
        self._store = routine.execution.store
        self._calls = Counter[str]()
        self._sent: dict[str, Record] = {}
        self._endings: defaultdict[str, list[Record]] = defaultdict(list)
        self._misses: defaultdict[str, list[Record]] = defaultdict(list)
        self._unwritten: dict[str, _Misses] = {}
        valid = self._store.history.valid_in(routine.number)
        for note in valid:
            self._index(note)
        endings = self._store.history.notes_in(routine.number, "awaits")
        self._void = {note.body["awaits"]: note for note in set(endings).difference(valid)}
        self._has_gaps = self._store.origin.lacks_results and not any("upcast" in note.body for note in valid)
        self._not_before = {name: at for note in valid for name, at in note.body.get("notBefore", {}).items()}

    def _index(self, note: Record) -> None:
        if "awaits" in note.body:
            self._endings[note.body["awaits"]].append(note)
        for name in note.body.get("misses", ()):
            self._misses[name].append(note)

    # ------------------------------------------------------------------ what a replay learns

    def note_sent(self, job_id: str, outcome: Record) -> None:
        self._sent.setdefault(job_id, outcome)

    def name_of(self, job_id: str) -> str:
        """Return the name of a job in the notes. An import changes its ID, but not the step that has sent it."""
        began_at = float("inf")
        for routine in self._routine.lineage():
            assert isinstance(routine.results, RecordedResults)
            if (outcome := routine.results._sent.get(job_id)) is not None and outcome.number < began_at:
                return f"step {outcome.ends}"
            began_at = routine.number  # what an enclosing routine has sent since then depends on timing
        return job_id

    def count(self, name: str) -> int:
        """Return the number of a wait that begins now."""
        self._calls[name] += 1
        return self._calls[name]

    def find_miss(self, name: str, call: int) -> Record | None:
        for note in self._misses.get(name, ()):
            first, last, _ = note.body["misses"][name]
            if first <= call <= last:
                return note
        return None

    def find_ending(self, name: str, call: int) -> Record | None:
        """Return the ending that has answered a wait. A success also answers all later ones."""
        for note in self._endings.get(name, ()):
            if "answersUntil" in note.body:  # a failure from `upcast`, whose calls were not counted
                if self._routine.replay.find_due(note.body["answersUntil"]) is not None:
                    return note
            elif note.body["call"] == call or (note.body["call"] > call and "task" in note.body):
                return note
            # After an import, an ID that a new step has returned can be that of another job in the history.
            is_doubtful = note.number in self._store.imported and name == note.body.get("child")
            if has_succeeded(note) and not (is_doubtful and self._routine.replay.awaited is None):
                return note
        return None

    def live_from(self, name: str) -> Record | None:
        """Return the record in whose turn a wait without an ending may read its job. None is the end of the replay."""
        replay = self._routine.replay
        return replay.due_after(self._not_before.get(name, 0)) if self._has_gaps else replay.reopened_at

    def is_handled(self, ending: Record) -> bool:
        """Return whether a step or a wait has followed an ending, so that a replay must get it again."""
        return self._store.history.last_start(self._routine.number) > ending.place

    # ------------------------------------------------------------------ what the routine sees

    def note_miss(self, name: str, call: int, began_at: float, ended_at: float, *, has_given_up: bool) -> None:
        """Keep a miss in memory until the next record, because nothing recorded depends on it before that."""
        if name in self._unwritten and self._unwritten[name].last != call - 1:
            self.write()
        misses = self._unwritten.setdefault(name, _Misses(call, call, call, None, 0, began_at))
        misses.delay += max(began_at - misses.ended_at, 0)
        misses.ended_at = ended_at
        misses.last = call
        if misses.delay <= REPEATED_DELAY_SECONDS_MAX:
            misses.last_quick = call
        if has_given_up:
            misses.seconds = max(misses.seconds or 0, ended_at - began_at)
            misses.delay += ended_at - began_at
        if self._routine.replay.awaited is not None:  # the next record that depends on it is in the history already
            self.write()

    def write(self) -> None:
        if self._has_gaps and self._calls and self._routine.replay.awaited is None:
            self._has_gaps = False  # this pass has recorded every wait that returned
            self._store.append("note", self._routine.number, {"upcast": True})
        if not self._unwritten:
            return
        misses = {name: [each.first, each.last, each.seconds] for name, each in self._unwritten.items()}
        has_timeout = any(each.seconds is None for each in self._unwritten.values())
        self._append({"misses": misses} if has_timeout else {"misses": misses, "ordered": False})
        self._unwritten = {}

    def record_ending(self, name: str, fields: Mapping[str, Any]) -> None:
        """Record an ending, and answer all pending waits for its job with it."""
        for each in (name, timeouts_of(name)):
            # Otherwise each replay of a loop that sleeps would take as long as the job.
            if (misses := self._unwritten.get(each)) is not None and misses.last > misses.last_quick:
                for counted in {name, each}:
                    self._calls[counted] -= misses.last - misses.last_quick
                misses.last = misses.last_quick
        self.write()
        ending = self._append({**fields, "awaits": name, "call": self._calls[name]})
        if (replaced := self._void.pop(name, None)) is not None:
            self._store.discard([replaced])
        for answer in self.pending.pop(name, ()):
            answer(ending)

    def record_error(self, name: str, call: int, error: Mapping[str, Any]) -> Record:
        """Record the error of one wait. Another handle for the same job may not get it."""
        self.write()
        return self._append({"awaits": name, "call": call, "error": error})

    def _append(self, body: Mapping[str, Any]) -> Record:
        """Without branches nothing can race, so a note takes no turn. A replay may then read results in any order."""
        routine = self._routine
        body = {"ordered": routine.has_branches, **body, **routine.replay.turn_field()}
        note, _ = self._store.append("note", routine.number, body)
        self._index(note)
        return note

    def note_returned(self, note: Record) -> Record:
        """Pass the turn of a note on. Return its copy if it has overtaken a record, so that it always does."""
        replay = self._routine.replay
        has_overtaken = note is replay.overtaking and note is not replay.awaited
        self._routine.note_returned(note)
        if not has_overtaken:
            return note
        self._unindex(note)
        copy = self._append({**note.body, "voids": [note.number]})
        self._store.discard([note])
        return copy

    def _unindex(self, note: Record) -> None:
        if "awaits" in note.body:
            self._endings[note.body["awaits"]].remove(note)
        for name in note.body.get("misses", ()):
            self._misses[name].remove(note)

    # ------------------------------------------------------------------ forgetting

    def is_valid(self, ending: Record) -> bool:
        return ending in self._endings[ending.body["awaits"]]

    def forget(self, failure: Record) -> None:
        """Forget a failure that nothing has followed, because its job has been retried since."""
        if self.is_valid(failure):
            self._unindex(failure)
            self._store.discard([failure])
            self._routine.note_returned(failure)

    def after_error(self, error: BaseException, *, is_refusal: bool) -> None:
        """Let the next pass wait again for the failures that the routine has raised, and after its last timeouts."""
        history = self._store.history
        number = self._routine.number
        if raised := [note for task_id in failed_job_ids(error) for note in self.failures.get(task_id or "", ())]:
            first = min(raised, key=lambda note: note.place)
            body = {"voids": sorted({note.number for note in raised}), "reopens": True}
            self._store.append("note", number, body | {"turn": first.body.get("turn", first.number)})
        if is_refusal:
            return
        records = history.records_in(number)
        is_poll = self._store.origin.may_poll and isinstance(error, RetryLater) and find_unread(self._routine) is None
        if is_poll:  # so the waits before its steps lack their records again
            self._store.discard(history.notes_in(number, "upcast"))
        receipts = (each.number for each in records if each.receives)
        acted_at = max([0 if is_poll else history.last_start(number), *receipts])
        self._store.discard_tails([note for note in history.notes_in(number, "misses") if note.place > acted_at])
        # An early error restarts the job in the same attempt, and a timeout must count through that.
        if isinstance(error, RetryLater) or find_unread(self._routine) is None:
            self._store.discard(history.notes_in(number, "deadline"))
