"""Fill the *gaps* of an upcast history: the waits for other jobs that have returned without a record.

Such a wait reads its job during the replay, because the next recorded call may need the ending, and is recorded in that
place. After one complete pass, the routine has no gaps. Hold the store's lock.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from runstate._core.runtime.signals import Flag
from runstate.durable.history.rules import Record, Replay
from runstate.durable.history.store import Store
from runstate.durable.history.upcast import after_reopening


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
    """Those of one pass through a routine.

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
