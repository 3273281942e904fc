"""Rate-limiting algorithms, as pure functions of integers: how many units are left, and when a request fits.

Each mode allows `limit` units per `window` milliseconds.

FIXED: Windows are aligned to floor(now / window), and each allows `limit` units. Twice the limit can pass around a
window boundary.

SLIDING: Any interval [t, t + window) allows `limit` units. Each take is logged with its time, so the count is exact for
up to LOG_MAX takes per window. Beyond that, the window is divided into SLICES equal slices, and the takes in each slice
are merged at the time of the last one. Counting a take for longer can only admit less, so the limit still holds; a unit
is freed at most one slice (2% of the window) late. The log never exceeds LOG_MAX entries, because a window overlaps at
most SLICES + 1 slices.

TOKEN_BUCKET: The bucket holds `limit` units and refills evenly at `limit` units per window, with a resolution of
1/window of a unit. At most `limit + limit * d / window` units pass in any interval of length d.

The times passed in never decrease. After a limit is lowered, usage can exceed it; no units are left then.
"""

from __future__ import annotations

from runstate_statemachine.schema.types import Record

FIXED = "FIXED"
SLIDING = "SLIDING"
TOKEN_BUCKET = "TOKEN_BUCKET"
LOG_MAX = 64
SLICES = 50  # per sliding window; 20 ms each for one second, so always whole milliseconds


class Meter(Record, frozen=True):
    """The usage of a quota. The default value is an unused quota.

    Attributes:
        at_ms: Wall time. FIXED: start of the window that `used` counts. TOKEN_BUCKET: time of the last update.
        used: FIXED: units used in that window. TOKEN_BUCKET: whole units missing from the bucket at `at_ms`.
        part: TOKEN_BUCKET: the additional missing fraction, in 1/window of a unit.
        log: SLIDING: (time, units) pairs, oldest first.
    """

    at_ms: int = 0
    used: int = 0
    part: int = 0
    log: tuple[tuple[int, int], ...] = ()


class Rate(Record, frozen=True):
    """The settings of a quota. `window_ms` is a multiple of 1,000."""

    mode: str
    limit: int
    window_ms: int


def used(rate: Rate, meter: Meter, at_ms: int) -> int:
    """Return the usage at `at_ms`, which must not precede the last take. It can exceed a lowered limit."""
    if rate.mode == FIXED:
        return meter.used if meter.at_ms == window_start(rate, at_ms) else 0
    if rate.mode == SLIDING:
        return sum(units for _, units in _live(rate, meter, at_ms))
    return -(-_missing(rate, meter, at_ms) // rate.window_ms)


def left(rate: Rate, meter: Meter, at_ms: int) -> int:
    """Return the units that can be taken at `at_ms`."""
    return max(0, rate.limit - used(rate, meter, at_ms))


def take(rate: Rate, meter: Meter, units: int, at_ms: int) -> Meter:
    """Return the meter after taking `units`, which must be available."""
    assert 0 < units <= left(rate, meter, at_ms), (rate, meter, units, at_ms)
    return _add(rate, meter, units, at_ms)


def fits_at(rate: Rate, meter: Meter, units: int, from_ms: int) -> int:
    """Return the earliest time from `from_ms` on at which `units` are available, assuming no other takes.

    If `units` exceeds the limit, the result is the time at which the last of them is available, assuming that the
    earlier ones are taken as soon as possible.
    """
    if rate.mode == TOKEN_BUCKET:
        short = _missing(rate, meter, from_ms) - (rate.limit - units) * rate.window_ms
        return from_ms + max(0, -(-short // rate.limit))
    whole, rest = divmod(units - 1, rate.limit)
    rest += 1  # 1 to limit: the units needed from the last window
    taken = used(rate, meter, from_ms)
    if rate.mode == FIXED:
        if taken + units <= rate.limit:
            return from_ms
        windows = -(-(units - max(0, rate.limit - taken)) // rate.limit)
        return window_start(rate, from_ms) + windows * rate.window_ms
    free_ms = from_ms
    for at_ms, amount in _live(rate, meter, from_ms):
        if taken + rest <= rate.limit:
            break
        taken -= amount
        free_ms = at_ms + rate.window_ms
    return free_ms + whole * rate.window_ms


def convert(old: Rate, new: Rate, meter: Meter, at_ms: int) -> Meter:
    """Convert a meter to new settings, preserving its usage.

    If the mode or window changes, the usage counts as taken at `at_ms`. A bucket that shrinks below its deficit is
    empty.
    """
    same = (old.mode, old.window_ms) == (new.mode, new.window_ms)
    if new.mode == TOKEN_BUCKET:
        lacks = _missing(old, meter, at_ms) if same else used(old, meter, at_ms) * new.window_ms
        whole, part = divmod(min(lacks, new.limit * new.window_ms), new.window_ms)
        return Meter(at_ms=at_ms, used=whole, part=part) if lacks else Meter()
    if same:
        return meter
    taken = used(old, meter, at_ms)
    return _add(new, Meter(), taken, at_ms) if taken else Meter()


def window_start(rate: Rate, at_ms: int) -> int:
    """Return the start of the period whose usage counts at `at_ms`."""
    if rate.mode == FIXED:
        return at_ms - at_ms % rate.window_ms
    return max(0, at_ms - rate.window_ms)


def _add(rate: Rate, meter: Meter, units: int, at_ms: int) -> Meter:
    if rate.mode == FIXED:
        return Meter(at_ms=window_start(rate, at_ms), used=used(rate, meter, at_ms) + units)
    if rate.mode == SLIDING:
        log = [*_live(rate, meter, at_ms), (at_ms, units)]
        if len(log) > LOG_MAX:
            log = _merge_slices(rate, log)
        return Meter(log=tuple(log))
    whole, part = divmod(_missing(rate, meter, at_ms) + units * rate.window_ms, rate.window_ms)
    return Meter(at_ms=at_ms, used=whole, part=part)


def _live(rate: Rate, meter: Meter, at_ms: int) -> list[tuple[int, int]]:
    return [entry for entry in meter.log if entry[0] + rate.window_ms > at_ms]


def _merge_slices(rate: Rate, log: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Merge the log entries of each slice into one, at the time of the slice's last entry."""
    slice_ms = rate.window_ms // SLICES
    summed: dict[int, tuple[int, int]] = {}
    for at_ms, units in log:
        before = summed.get(at_ms // slice_ms, (0, 0))
        summed[at_ms // slice_ms] = (at_ms, before[1] + units)
    return list(summed.values())


def _missing(rate: Rate, meter: Meter, at_ms: int) -> int:
    """Return the bucket's deficit, in 1/window of a unit."""
    lacked = meter.used * rate.window_ms + meter.part
    return max(0, lacked - (at_ms - meter.at_ms) * rate.limit)


__all__ = [
    "FIXED",
    "SLIDING",
    "TOKEN_BUCKET",
    "Meter",
    "Rate",
    "convert",
    "fits_at",
    "left",
    "take",
    "used",
    "window_start",
]
