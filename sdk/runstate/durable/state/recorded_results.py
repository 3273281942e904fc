"""What a routine has seen of other jobs. Each such fact is a note, so a replay infers nothing.

An *ending* is a job's result or failure, or the error of the wait for it. A *miss* is a wait that has timed out, or
that a timer of its caller has cancelled. Hold the store's lock.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from runstate._core.work.verdicts import RetryLater, failed_job_ids
from runstate.durable.history.rules import Record, Replay, timeouts_of
from runstate.durable.history.store import Store
from runstate.durable.state.upcast_waits import Gaps

REPEATED_DELAY_SECONDS_MAX = 2.0  # of a polling loop's own delays, which a replay repeats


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
        gaps: The waits that an upcast history lacks.
    """

    def __init__(
        self,
        store: Store,
        routine: int,
        replay: Replay,
        parent: RecordedResults | None,
        has_branches: Callable[[], bool],
    ) -> None:
        """`parent` has the notes of the routine around this one."""
        self.pending: defaultdict[str, list[Callable[[Record], None]]] = defaultdict(list)
        self.returned: set[Record] = set()
        self.failures: defaultdict[str, list[Record]] = defaultdict(list)
        self.gaps = Gaps(store, routine, replay)
        self._store = store
        self._routine = routine
        self._replay = replay
        self._parent = parent
        self._has_branches = has_branches
        self._calls = Counter[str]()
        self._sent: dict[str, Record] = {}
        self._endings: defaultdict[str, list[Record]] = defaultdict(list)
        self._misses: defaultdict[str, list[Record]] = defaultdict(list)
        self._unwritten: dict[str, _Misses] = {}
        valid = [each for each in store.history.valid_in(routine) if each not in replay.doubted]
        for note in valid:
            self._index(note)
        endings = store.history.notes_in(routine, "awaits")
        self._void = {note.body["awaits"]: note for note in set(endings).difference(valid)}

    def _index(self, note: Record) -> None:
        if "awaits" in note.body:
            self._endings[note.body["awaits"]].append(note)
        for name in note.body.get("misses", ()):
            self._misses[name].append(note)

    # ------------------------------------------------------------------ what a replay learns

    def note_sent(self, job_id: str, outcome: Record) -> None:
        self._sent.setdefault(job_id, outcome)

    def name_of(self, job_id: str, before: float = math.inf) -> str:
        """Return the name of a job in the notes. An import changes its ID, but not the step that has sent it."""
        if (outcome := self._sent.get(job_id)) is not None and outcome.number < before:
            return f"step {outcome.ends}"
        # What an enclosing routine has sent since this one began depends on timing.
        return job_id if self._parent is None else self._parent.name_of(job_id, self._routine)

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
            if "answersUntil" in note.body:  # an upcast failure, whose waits were not counted
                if self._replay.find_due(note.body["answersUntil"]) is not None:
                    return note
            elif note.body["call"] == call or (note.body["call"] > call and "task" in note.body):
                return note
            # After an import, an ID that a new step has returned can be that of another job in the history.
            is_doubtful = note.number in self._store.imported and name == note.body.get("child")
            if note.has_succeeded and not (is_doubtful and self._replay.awaited is None):
                return note
        return None

    def find_late_ending(self, name: str, call: int) -> Record | None:
        """Return the ending that has replaced the miss of a polling wait."""
        endings = self._endings.get(name, ())
        return next((note for note in endings if "late" in note.body and note.body["call"] <= call), None)

    def live_from(self, name: str) -> Record | None:
        """Return the record in whose turn a wait without an ending may read its job. None is the end of the replay."""
        is_withheld = any(each.body.get("awaits") == name for each in self._replay.doubted)
        return None if is_withheld else self.gaps.live_from(name)

    def is_handled(self, ending: Record) -> bool:
        """Return whether a step or a wait has followed an ending, so that a replay must get it again."""
        return self._store.history.last_start(self._routine) > ending.place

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
        if self._replay.awaited is not None:  # the next record that depends on it is in the history already
            self.write()

    def write(self) -> None:
        """Call this before each record of the routine. Raises NonRetryableError if the history is full."""
        if self._calls:
            self.gaps.close()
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
            self._discard_void(replaced)
        for answer in self.pending.pop(name, ()):
            answer(ending)

    def record_late_ending(self, name: str, call: int, fields: Mapping[str, Any]) -> Record:
        """Record the ending that a polling wait has found. It returns in the turn of that wait's miss."""
        return self._append({**fields, "awaits": name, "call": call, "late": True, "ordered": False})

    def record_error(self, name: str, call: int, error: Mapping[str, Any]) -> Record:
        """Record the error of one wait. Another handle for the same job may not get it."""
        self.write()
        return self._append({"awaits": name, "call": call, "error": error})

    def _append(self, body: Mapping[str, Any]) -> Record:
        """Without branches nothing can race, so a note takes no turn. A replay may then read results in any order."""
        body = {"ordered": self._has_branches(), **body, **self._replay.turn_field()}
        note, _ = self._store.append("note", self._routine, body)
        self._index(note)
        return note

    def is_out_of_turn(self, note: Record) -> bool:
        """Return whether an upcast note that returns now must get a turn that it lacks."""
        is_unplaced = "unplaced" in note.body and self._has_branches() and self.is_valid(note)
        return is_unplaced and note is not self._replay.awaited

    def move_here(self, note: Record, **changes: Any) -> Record:
        """Replace a note that has returned out of turn, so that it always returns at this place. Return its copy."""
        self._unindex(note)
        body = {field: value for field, value in note.body.items() if field not in ("unplaced", "turn")}
        copy = self._append({**body, **changes, "ordered": True, "voids": [note.number]})
        self._discard_void(note)
        return copy

    def _discard_void(self, note: Record) -> None:
        if note.number > self._store.origin.last_old_record:  # or the other old notes would be translated differently
            self._store.discard([note])

    def _unindex(self, note: Record) -> None:
        if "awaits" in note.body:
            self._endings[note.body["awaits"]].remove(note)
        for name in note.body.get("misses", ()):
            self._misses[name].remove(note)

    # ------------------------------------------------------------------ forgetting

    def is_valid(self, note: Record) -> bool:
        """Return whether an ending or a miss has been neither replaced nor forgotten."""
        if "awaits" in note.body:
            return note in self._endings[note.body["awaits"]]
        return all(note in self._misses[name] for name in note.body["misses"])

    def forget(self, failure: Record) -> None:
        """Forget a failure that nothing has followed, because its job has been retried since."""
        if self.is_valid(failure):
            self._unindex(failure)
            self._store.discard([failure])

    def _raised(self, error: BaseException) -> list[Record]:
        return [note for task_id in failed_job_ids(error) for note in self.failures.get(task_id or "", ())]

    def followed_failures(self, error: BaseException) -> list[Record]:
        """Return the failures that have caused an error, and that a step or a wait has followed."""
        return list(filter(self.is_handled, self._raised(error)))

    def after_error(self, error: BaseException, *, is_refusal: bool, is_early: bool) -> None:
        """Let the next pass wait again for the raised failures and the timeouts that nothing has followed."""
        history = self._store.history
        number = self._routine
        if raised := [note for note in self._raised(error) if not self.is_handled(note)]:
            first = min(note.place for note in raised)
            # The routine may come to its later waits only through such a failure.
            later = [each for each in history.notes_in(number, "ordered") if each.takes_turn and each.place > first]
            self._store.append("note", number, {"voids": sorted({note.number for note in raised + later})})
        if is_refusal:
            return
        receipts = (each.number for each in history.records_in(number) if each.receives)
        acted_at = max([history.last_start(number), *receipts])
        self._store.discard_tails([note for note in history.notes_in(number, "misses") if note.place > acted_at])
        # An early error restarts the job in the same attempt, and a timeout must count through that.
        if isinstance(error, RetryLater) or not is_early:
            self._store.discard(history.notes_in(number, "deadline"))
