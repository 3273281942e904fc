"""Compare a node's memory with its limits, and log when its pressure changes.

The high mark leaves headroom below the limit for requests in flight, snapshot writes, growing hash tables and the
results of running work. Each pressure ends a little below where it starts, so that it does not flap.
"""

import logging
import time
from collections.abc import Callable
from pathlib import Path

from runstate_cluster.memory.allocator import Allocator, Reusable
from runstate_cluster.memory.limits import PROC, Limit, Usage, read_limits, read_usage
from runstate_cluster.runtime.interfaces import MemoryReading, Pressure

MIB = 1 << 20
LOW_SHARE = 0.8  # of the high mark
SAMPLE_S = 0.02
REFRESH_S = 1.0
REFRESH_BYTES = 8 * MIB  # other nodes under the same limit grow with this one, so growth also refreshes the limits
RELEASE_TIME_SHARE = 0.01  # the most time that the event loop spends on releasing memory

REMEDY = (
    "let workers finish the queued jobs or cancel them, purge ended runs with `runstate purge --all`, or give the "
    "nodes more memory"
)

log = logging.getLogger("cluster.memory")


def headroom(limit: int) -> int:
    """Return the bytes between the high mark and the limit."""
    return min(64 * MIB + limit // 10, limit // 3)


def high_mark(limit: int) -> int:
    """Return the usage from which new work is rejected."""
    return limit - headroom(limit)


def pressure_of(held: int, reusable: int, limit: int, before: Pressure) -> Pressure:
    """Return the pressure on a process that holds `held` bytes, of which it has freed `reusable`.

    Freed memory may be too fragmented for the next allocation. Close to the limit it therefore no longer counts.
    """
    room = headroom(limit)
    used = held - reusable
    for pressure, excess in (
        (Pressure.CRITICAL, held - (limit - room // 3)),
        (Pressure.FULL, max(used - high_mark(limit), held - (limit - room // 2))),
        (Pressure.LOW, used - LOW_SHARE * high_mark(limit)),
    ):
        if excess >= (-room // 8 if before >= pressure else 0):
            return pressure
    return Pressure.OK


def describe(reading: MemoryReading) -> str:
    """Return a phrase such as "uses 400 of 512 MiB (RLIMIT_DATA)"."""
    return f"uses {reading.used_bytes // MIB} of {reading.limit_bytes // MIB} MiB ({reading.source})"


class MemoryGauge:
    """Implements `MemoryPort` for this process. Use it only on the event loop.

    Args:
        limit_bytes: A limit on resident memory in addition to the detected ones, or 0.
    """

    def __init__(
        self,
        limit_bytes: int = 0,
        *,
        proc: Path = PROC,
        allocator: Allocator | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._configured = [Limit("memory_limit_mib", limit_bytes)] if limit_bytes else []
        self._proc = proc
        self._allocator = allocator or Allocator()
        self._clock = clock
        self._limits: list[Limit] = []
        self._reusable = Reusable()
        self._reading: MemoryReading | None = None
        self._sample_at = self._refresh_at = self._release_at = float("-inf")
        self._refreshed_resident = 0
        if (reading := self.read()) is None:
            log.info("this system does not report memory usage, so the node cannot reject work before it runs out")
        else:
            log.info("this node %s; %s", describe(reading), _mark_text(reading))

    def read(self) -> MemoryReading | None:
        """Return a reading that is at most SAMPLE_S old, or the last one if the system reports none."""
        now = self._clock()
        if now < self._sample_at:
            return self._reading
        self._sample_at = now + SAMPLE_S
        if (usage := read_usage(self._proc)) is None:
            return self._reading
        if now >= self._refresh_at or abs(usage.resident - self._refreshed_resident) >= REFRESH_BYTES:
            self._refresh_at, self._refreshed_resident = now + REFRESH_S, usage.resident
            self._limits = [*self._configured, *read_limits(usage, self._proc)]
        before = Pressure.OK if self._reading is None else self._reading.pressure
        if self._tightest(usage, Reusable(), before).pressure is Pressure.OK:
            self._reusable = Reusable()
        elif now >= self._release_at:
            usage = self._release(usage, now)
        self._reading = reading = self._tightest(usage, self._reusable, before)
        if reading.pressure is not before:
            _log_change(reading, before)
        return reading

    def _release(self, usage: Usage, now: float) -> Usage:
        self._allocator.release()
        usage = read_usage(self._proc) or usage
        self._reusable = self._allocator.reusable(usage)
        self._release_at = now + max(REFRESH_S, (self._clock() - now) / RELEASE_TIME_SHARE)
        return usage

    def _tightest(self, usage: Usage, reusable: Reusable, before: Pressure) -> MemoryReading:
        readings = []
        for source, limit, is_virtual in self._limits:
            held, freed = (usage.data, reusable.data) if is_virtual else (usage.resident, reusable.resident)
            readings.append(MemoryReading(max(0, held - freed), limit, pressure_of(held, freed, limit, before), source))
        return max(readings, key=lambda one: (one.pressure, one.used_bytes / max(1, high_mark(one.limit_bytes))))


def _mark_text(reading: MemoryReading) -> str:
    return f"new work is rejected from {high_mark(reading.limit_bytes) // MIB} MiB"


def _log_change(reading: MemoryReading, before: Pressure) -> None:
    usage, mark = describe(reading), _mark_text(reading)
    if reading.pressure < before:
        state = {Pressure.OK: "no longer low", Pressure.LOW: "no longer full", Pressure.FULL: "no longer critical"}
        log.warning("memory is %s: this node %s", state[reading.pressure], usage)
    elif reading.pressure is Pressure.CRITICAL:
        log.error("memory is critical: this node %s and may be killed; raise that limit", usage)
    else:
        log.warning("memory is %s: this node %s, and %s; %s", reading.pressure.name.lower(), usage, mark, REMEDY)
