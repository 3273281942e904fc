"""On the leader, limit the records of all spaces to what fits in the nodes' memory, by having ended runs purged.

`memory/DESIGN.md` gives the rules and their reasons. The ceiling is replicated, so a new leader continues with it. Each
proposal has absolute values, so a repeated one purges nothing more.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from heapq import nlargest

from msgspec.structs import replace

from runstate_cluster.memory.gauge import LOW_SHARE, high_mark
from runstate_cluster.replica.schedulers.cron_scheduler import EntryAppender
from runstate_cluster.runtime.interfaces import MemoryReading, Pressure
from runstate_statemachine.machine import Machine
from runstate_statemachine.runs import purging, retention
from runstate_statemachine.runs.purge_handlers import STARTED_MAX, ceiling_operation
from runstate_statemachine.runs.retention import MemoryCeiling
from runstate_statemachine.schema.log_entry import SYSTEM

INTERVAL_S = 0.5
REVIEW_S = 600.0  # the ceiling follows a fall in memory use only if it lasts this long
RETURN_S = 60.0  # a voter that returns may have installed a snapshot, and still be freeing its old state
KEPT_PERCENT = 90  # of the records, each time that the ceiling is lowered

# In thousandths of the high mark.
LOW = round(1000 * LOW_SHARE)
GROWTH = 40  # beyond the reading at which the ceiling was set, which lowers it again
ROOMY = 650

# The spaces keep at least one record for this much of the high mark, in equal parts. That is about 5% of the memory.
BYTES_PER_SPARED_RECORD = 8 << 10

log = logging.getLogger("cluster.memory")


def water_level(sizes: Sequence[int], room: int) -> int:
    """Return the level to which the largest sizes must be cut, so that all sum to at most `room`."""
    ascending = sorted(sizes)
    for count, size in enumerate(ascending[:-1]):
        if size * (len(ascending) - count) > room:
            return room // (len(ascending) - count)
        room -= size
    return room


class MemoryCeilingProposer:
    """Sets, lowers and lifts the memory ceiling, and chooses the spaces that make room.

    Args:
        readings: Returns the memory of the voters that count at a monotonic time, by node ID.
    """

    def __init__(
        self, machine: Machine, queue: EntryAppender, readings: Callable[[float], Mapping[str, MemoryReading | None]]
    ) -> None:
        self._machine = machine
        self._queue = queue
        self._readings = readings
        self.reset()

    def reset(self) -> None:
        """Clear the state when this node loses leadership."""
        self._next_at = float("-inf")
        self._missed_at: dict[str, float] = {}  # when each voter last had no reading
        self._review_at: float | None = None
        self._peak = 0  # the highest use since the last review

    def step(self, now: float) -> None:
        """Propose a change if one is needed. Call only on a leader that has applied its no-op entry."""
        if now < self._next_at or self._queue.paused or not self._machine.is_served:
            return
        self._next_at = now + INTERVAL_S
        readings = self._steady_readings(now)
        known = [one for one in readings.values() if one is not None]
        if not known:
            return
        used = max(1000 * one.used_bytes // max(1, high_mark(one.limit_bytes)) for one in known)
        # A missing voter may be the smallest, and it must still fit when it returns.
        peak = self._review(now, used, complete=readings.keys() >= self._machine.members().keys())
        old = retention.ceiling(self._machine.view("", SYSTEM))
        new = self._decide(old, used, peak, full=any(one.pressure >= Pressure.FULL for one in known))
        if new is not None:
            self._enforce(old, new, high_mark(min(one.limit_bytes for one in known)) // BYTES_PER_SPARED_RECORD)
        elif old is not None:
            log.warning("memory has room again: ended runs are kept for their whole retention period")
            self._queue.append_internal([ceiling_operation(None)])

    def _steady_readings(self, now: float) -> dict[str, MemoryReading | None]:
        readings = self._readings(now)
        self._missed_at = {node: at for node, at in self._missed_at.items() if now < at + RETURN_S}
        self._missed_at |= dict.fromkeys(self._machine.members().keys() - readings.keys(), now)
        return {node: reading for node, reading in readings.items() if node not in self._missed_at}

    def _review(self, now: float, used: int, *, complete: bool) -> int | None:
        """Return the highest use of the last REVIEW_S, each time that all voters have reported for that long."""
        if not complete or self._review_at is None:
            self._review_at, self._peak = now + REVIEW_S, 0
        self._peak = max(self._peak, used)
        if now < self._review_at:
            return None
        self._review_at = None
        return self._peak

    def _decide(self, old: MemoryCeiling | None, used: int, peak: int | None, *, full: bool) -> MemoryCeiling | None:
        """Return the ceiling for all spaces together."""
        if used >= LOW and (old is None or used >= old.used_permille + GROWTH):
            return _lowered(old, _records(self._machine), used)
        if old is None or peak is None:
            return old
        if peak < ROOMY:
            return None
        if full and used >= LOW:  # new work is rejected, so memory use no longer grows
            return _lowered(old, old.records, used)
        return replace(old, used_permille=min(old.used_permille, peak))

    def _enforce(self, old: MemoryCeiling | None, new: MemoryCeiling, spared: int) -> None:
        """Propose the ceiling, and take the records above it from the largest spaces that have runs to purge."""
        view, usages = self._machine.view("", SYSTEM), self._machine.store.usage
        able = {space: usage.records for space, usage in usages.items() if purging.can_shrink(view, space)}
        spaces = len(usages) - ("" in usages)  # the operator's stored responses belong to none
        excess = _records(self._machine) - new.records
        level = max(water_level(list(able.values()), sum(able.values()) - excess), spared // max(1, spaces))
        above = nlargest(STARTED_MAX, (space for space in able if able[space] > level), key=able.__getitem__)
        if not above and (old is None or new == old):
            return
        if old is None or new.records != old.records:
            log.warning("memory is low: purging the oldest ended runs early, to keep about %d records", new.records)
        self._queue.append_internal([ceiling_operation(new, above, level)])


def _records(machine: Machine) -> int:
    return sum(usage.records for usage in machine.store.usage.values())


def _lowered(old: MemoryCeiling | None, records: int, used: int) -> MemoryCeiling:
    records = records if old is None else min(records, old.records)
    return MemoryCeiling(records * KEPT_PERCENT // 100, used)
