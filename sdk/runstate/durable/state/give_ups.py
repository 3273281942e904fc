"""Record that the async caller of a step, a wait or a model call was cancelled, so that it is cancelled again.

The program's own timers cannot be recorded. A replay only withholds the outcome, and returns the other records at their
first pace while such a timer runs. Otherwise the timers of other branches would start too early, and fire too.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime

from runstate.durable.history.rules import Record
from runstate.durable.history.store import Store
from runstate.errors import RunstateError


class GiveUps:
    """The calls of one pass through a routine whose callers have given up. Hold the store's lock.

    Attributes:
        unexpected: The first call that a timer has cancelled although the first run got its outcome, or None.
    """

    def __init__(self, store: Store, routine: int) -> None:
        self.unexpected: str | None = None
        self._store = store
        self._routine = routine
        self._notes = {note.body["abandoned"]: note for note in store.history.notes_in(routine, "abandoned")}
        self._timers: list[tuple[Record, float]] = []  # each note, and when its timer fires in this pass
        self._starts: list[Record] = []

    def recall(self, key: str, outcome: Record | None, began_at: float) -> float | None:
        """Return the seconds after which the caller of a call has given up on it before, if it has."""
        note = self._notes.get(key)
        seconds: float | None = None if outcome is None else outcome.body.get("abandonedAfter")
        is_recent_outcome = outcome is not None and outcome.ends and outcome.number > self._store.origin.last_old_record
        if note is None and is_recent_outcome:  # a failure has discarded the note
            return None
        # A later outcome that does not mention it belongs to another attempt, whose caller has waited.
        if note is None or (seconds is None and outcome is not None and outcome.number > note.number):
            return seconds
        if note.at and note.body["byTimer"]:
            self._timers.append((note, began_at + note.body["after"]))
        return float(note.body["after"])

    def due_at(self, record: Record) -> float:
        """Return the time by `clock.monotonic` before which a record must not return, or 0."""
        if not (self._timers and record.at):
            return 0
        at = datetime.fromisoformat(record.at)
        gaps = (
            ((datetime.fromisoformat(note.at) - at).total_seconds(), note, fires_at) for note, fires_at in self._timers
        )
        return max((fires_at - gap for gap, note, fires_at in gaps if 0 < gap < note.body["after"]), default=0)

    def record(self, key: str, seconds: float, *, by_timer: bool) -> None:
        """Note that a caller has given up. The next record is written after this, so the caller need not wait."""
        with suppress(RunstateError):  # a full history fails at its next call
            self._store.append("note", self._routine, {"abandoned": key, "after": seconds, "byTimer": by_timer})

    def note_orphaned(self, start: Record) -> None:
        """Note a wait, or a step that may have waits, whose answers no code will read."""
        self._starts.append(start)

    def withdraw_waits(self) -> None:
        """Close those waits, now that the routine goes on. If it fails instead, they stay open for its next attempt.

        The cluster refuses this for a wait that has just been answered, which then stays as it is.
        """
        store = self._store
        while self._starts:
            for wait in list(store.history.open_waits(self._starts.pop())):
                with suppress(RunstateError):
                    store.append("outcome", wait.parent, {"withdrawn": True}, wait.name, ends=wait.number, failed=True)
