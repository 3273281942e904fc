"""Make up for what an upcast history lacks of its waits for other jobs. Hold the store's lock."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from runstate._core.runtime.signals import Flag
from runstate.durable.history.rules import Record, Replay
from runstate.durable.history.store import Store
from runstate.durable.history.upcast import after_reopening
from runstate.durable.state.restarts import Restart
from runstate.errors import RunstateError

# ------------------------------------------------------------------ gaps
#
# A *gap* is a wait for another job that has returned without a record.
#
# Such a wait reads its job during the replay, because the next recorded call may need the ending, and is recorded in
# that place. After one complete pass, the routine has no gaps.


@dataclass(eq=False)
class Contender:
    """A wait whose order among the parallel ones was never recorded.

    Attributes:
        job: The name of its job.
        ended_at: When that has ended, if the wait has read it from the cluster.
        note: The number of the note that answers it, or 0.
        ranked: Set once those two are known.
        left: Set once it no longer holds up the others.
    """

    job: str
    ended_at: str = ""
    note: int = 0
    ranked: Flag = field(default_factory=Flag)
    left: Flag = field(default_factory=Flag)

    @property
    def rank(self) -> tuple[str, int]:
        """An ending with a note comes first, because any worker that wrote notes did so at once."""
        return self.ended_at, self.note


class Gaps:
    """The gaps of one pass through a routine.

    Attributes:
        exist: Whether the routine may have any.
    """

    def __init__(self, store: Store, routine: int, replay: Replay) -> None:
        records = store.history.records_in(routine)
        is_old = any(each.number <= store.origin.last_old_record for each in records)
        self.exist = is_old and not any("upcast" in each.body for each in records)
        self._store = store
        self._routine = routine
        self._replay = replay
        self._not_before = {job: at for each in records for job, at in each.body.get("notBefore", {}).items()}
        self._after_reopening = after_reopening(store.history, routine, replay)
        self._contenders: list[Contender] = []

    def live_from(self, job: str) -> Record | None:
        """Return the record in whose turn a wait may read its job. None is the end of the replay."""
        return self._replay.due_after(self._not_before.get(job, 0)) if self.exist else self._after_reopening

    def close(self) -> None:
        """Note that there are none any more, if this pass has been through all old records."""
        if self.exist and self._replay.awaited is None:
            self._store.append("note", self._routine, {"upcast": True})
            self.exist = False

    def enter(self, job: str) -> Contender:
        self._contenders.append(contender := Contender(job))
        return contender

    def leave(self, contender: Contender) -> None:
        self._contenders.remove(contender)
        contender.ranked.set()
        contender.left.set()

    def ahead_of(self, contender: Contender) -> Flag | None:
        """Return what a ranked wait must wait for, because another one may come first, or None."""
        for other in self._contenders:
            if not other.ranked.is_set():
                return other.ranked
            if other.rank < contender.rank:
                return other.left
        return None

    def is_guess(self, contender: Contender) -> bool:
        """Return whether only the times at which their jobs have ended order a wait and another, before a record."""
        has_rival = any(other.ended_at and other.job != contender.job for other in self._contenders)
        return bool(contender.ended_at) and has_rival and self._replay.awaited is not None


# ------------------------------------------------------------------ polls
#
# A job that began in a plain queue can poll another, by raising `RetryLater` after a step has followed a miss.
#
# The next pass reads the job again, and a *late ending* takes the place of the miss. But the error may have had another
# cause, and a recorded call may depend on the miss. So the miss stays, and counts again if the history does not fit the
# ending.


def begin_polls(store: Store, routines: Iterable[int]) -> None:
    """Call this with a routine that has raised `RetryLater`, and those around it."""
    if not store.origin.may_poll or store.has_appended:
        return
    for routine in routines:
        misses = store.history.notes_in(routine, "misses")
        if misses and not _is_polling(store, routine) and any(_is_revocable(store, miss) for miss in misses):
            store.append("note", routine, {"polls": True})


def undo_polls(store: Store, routines: Iterable[int]) -> Exception | None:
    """Return to the misses whose late endings no record has followed. If there are any, return the attempt's end."""
    restart = None
    for routine in routines:
        endings = store.history.notes_in(routine, "late")
        if unfit := [each for each in endings if not store.history.has_advanced_since(each.number)]:
            store.discard(unfit)
            try:
                store.append("note", routine, {"polls": False})
            except RunstateError as full:
                return full
            restart = Restart("a late result did not fit its history")
    return restart


def is_polled(store: Store, miss: Record) -> bool:
    """Return whether a wait that has missed its job reads it again."""
    return store.origin.may_poll and _is_polling(store, miss.parent) and _is_revocable(store, miss)


def _is_polling(store: Store, routine: int) -> bool:
    notes = store.history.notes_in(routine, "polls")
    return bool(notes) and notes[-1].body["polls"] and not store.history.has_advanced_since(notes[-1].number)


def _is_revocable(store: Store, miss: Record) -> bool:
    """A miss is final once a message has followed it, which may be an approval, or once `undo` has returned to it."""
    undone = [note.number for note in store.history.notes_in(miss.parent, "polls") if not note.body["polls"]]
    return miss.place > max([store.history.last_receipt(), *undone])
