"""Give a routine's async callers their outcomes in the same order and at the same pace in every pass."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime

from runstate._core.runtime.signals import Flag
from runstate.durable.history.rules import Record
from runstate.durable.history.store import Store
from runstate.errors import RunstateError

# Of the event loop after an outcome, in which its caller's code can react, also through a few nested tasks.
REACTION_TURNS = 8


@dataclass(frozen=True)
class Place:
    """An outcome's place in the line. It may return once `ahead` is set, and then sets `passed`."""

    loop: asyncio.AbstractEventLoop
    ahead: Flag | None
    passed: Flag


class Line:
    """Hands a routine's outcomes to its async callers one at a time. Each event loop has its own order.

    Callers that resumed together could overtake each other, and `asyncio.wait` would find both sides of a race done.
    """

    def __init__(self) -> None:
        self._last: dict[asyncio.AbstractEventLoop, Flag] = {}
        self._reactions = Counter[asyncio.AbstractEventLoop]()

    def join(self, loop: asyncio.AbstractEventLoop) -> Place:
        """Return the next place. Hold the store's lock."""
        place = Place(loop, self._last.get(loop), Flag())
        self._last[loop] = place.passed
        return place

    def last(self, loop: asyncio.AbstractEventLoop) -> Flag | None:
        """Return the flag that is set when the last outcome has passed, or None if the line is empty."""
        passed = self._last.get(loop)
        return None if passed is None or passed.is_set() else passed

    def leave(self, place: Place, *, is_returned: bool, has_branches: bool) -> None:
        """Let the next outcome follow. Call this on the place's loop."""
        if is_returned and has_branches:
            self._reactions[place.loop] += 1
            self._count_down(place, REACTION_TURNS)
        elif place.ahead is None:
            place.passed.set()
        else:
            place.ahead.add_callback(place.passed.set)

    def _count_down(self, place: Place, turns: int) -> None:
        if turns:
            place.loop.call_soon(self._count_down, place, turns - 1)
        else:
            self._reactions[place.loop] -= 1
            place.passed.set()

    def is_reacting(self) -> bool:
        """Return whether the running code has just got an outcome, so that no timer is the cause of what it does."""
        return self._reactions[asyncio.get_running_loop()] > 0


class GiveUps:
    """Records that the async caller of a step, a wait or a model call was cancelled, so that it is cancelled again.

    The program's own timers cannot be recorded. A replay only withholds the outcome, and returns the other records at
    their first pace while such a timer runs. Otherwise the timers of other branches would start too early, and fire
    too.

    An instance serves one pass through a routine. Hold the store's lock.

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

    def includes(self, key: str) -> bool:
        """Return whether the caller of a call has given up on it in an earlier pass."""
        return key in self._notes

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
