"""Note which of a routine's waits for jobs had *not* succeeded when it went on, so that a replay sees the same.

The facts stay in memory until the routine's next record, because nothing recorded depends on them before that. A loop
that polls a job therefore fills no history.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any

from runstate._operations.durable.rules import STARTS, Record
from runstate._operations.durable.store import Store

_FIELDS = frozenset({"timeouts", "open", "deadline"})


class ChildNotes:
    """The notes of one pass through a routine. Hold the store's lock.

    Attributes:
        has_withheld: Whether a note has kept an ending from the routine, and the routine has made no progress since.
    """

    def __init__(self, store: Store, routine: int) -> None:
        self.has_withheld = False
        self._store = store
        self._routine = routine
        self._calls: Counter[str] = Counter()
        self._timeouts: dict[str, list[int]] = {}  # unwritten: the first and the last call that timed out
        self._open: dict[str, float] = {}  # unwritten: the seconds after which the caller gave up, or 0
        self._notes: defaultdict[tuple[bool, str], list[Record]] = defaultdict(list)  # by (is imported, job ID)
        for note in self._recorded():
            self._index(note)

    def _recorded(self) -> list[Record]:
        records = self._store.history.records_in(self._routine)
        return [each for each in records if each.kind == "note" and not _FIELDS.isdisjoint(each.body)]

    def _index(self, note: Record) -> None:
        for job_id in {*note.body.get("timeouts", ()), *note.body.get("open", ())}:
            self._notes[note.number in self._store.imported, job_id].append(note)

    def _find(self, field: str, job_id: str) -> list[tuple[Record, Any]]:
        found = []
        for is_imported, known_as in ((True, self._store.former_ids.get(job_id, "")), (False, job_id)):
            notes = self._notes.get((is_imported, known_as), ())
            found += [(note, note.body[field][known_as]) for note in notes if known_as in note.body.get(field, ())]
        return found

    def count(self, job_id: str) -> int:
        """Return the number of a wait for a job that begins now."""
        self._calls[job_id] += 1
        return self._calls[job_id]

    def find_timeout(self, job_id: str, call: int) -> Record | None:
        """Return the note that says that a wait has timed out."""
        return next((note for note, (first, last) in self._find("timeouts", job_id) if first <= call <= last), None)

    def find_open(self, job_id: str) -> float | None:
        """If the routine went on beside a wait for the job, return the seconds after which its caller gave up, or 0."""
        return max((seconds for _, seconds in self._find("open", job_id)), default=None)

    def note_open(self, job_id: str, abandoned_after: float = 0) -> None:
        known = self.find_open(job_id)
        if known is None or (abandoned_after and not known):
            self._open[job_id] = max(abandoned_after, self._open.get(job_id, 0))

    def note_timeout(self, job_id: str, call: int) -> None:
        self._open.pop(job_id, None)
        self._timeouts.setdefault(job_id, [call, call])[1] = call

    def note_ended(self, job_id: str) -> None:
        self._open.pop(job_id, None)
        self._timeouts.pop(job_id, None)

    @property
    def has_unwritten_timeouts(self) -> bool:
        return bool(self._timeouts) or any(self._open.values())

    def write(self, *, ordered: bool) -> None:
        """Append what has not been written. The next record is written after it, so the caller need not wait."""
        if (self._timeouts or self._open) and not self._store.is_half_full:
            body = {"timeouts": self._timeouts, "open": self._open, "ordered": ordered and bool(self._timeouts)}
            self._index(self._store.append("note", self._routine, body)[0])
            self._timeouts = {}
            self._open = {}

    def discard(self, *, even_if_followed: bool) -> None:
        """Let the routine's next pass wait again. By default, the notes that a step or a wait has followed remain."""
        starts = [each.number for each in self._store.history.records_in(self._routine) if each.kind in STARTS]
        after = 0 if even_if_followed else max(starts, default=0)
        self._store.discard([note for note in self._recorded() if note.number > after or "deadline" in note.body])
