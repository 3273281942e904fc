"""How a quota counts: what of it is left at a moment, and from when on so many units fit. Integers and times, no state.

Three modes, each with `limit` units a `window` (milliseconds):

FIXED: windows are aligned to floor(now / window); at most `limit` units in each. Across the edge of two windows twice
as many can come close together.
SLIDING: at most `limit` units in any interval [t, t + window), whatever t is. Every take is remembered with its time
while there are at most LOG_MAX of them in a window, so that the count is exact. When there are more, those of one of
the SLICES equal parts of the window are added up and count from the last one's time on: counting a take longer than it
lasts can only let less through, so the bound still holds, and a unit comes back at most a part (2 % of the window)
late. The memory is bounded by LOG_MAX entries, since a window touches at most SLICES + 1 parts.
TOKEN_BUCKET: it holds at most `limit` units and is filled with `limit` units a window, evenly, to a part of 1/window of
a unit. So at most `limit` + `limit` · d / window units go in any time d.

Times passed in never go back. A lowered limit leaves a window with more used than there is: nothing is left then.
"""

from __future__ import annotations

from runstate_statemachine.schema.types import Record

FIXED = "FIXED"
SLIDING = "SLIDING"
TOKEN_BUCKET = "TOKEN_BUCKET"
LOG_MAX = 64
SLICES = 50  # parts of a sliding window; a second's are 20 ms each, so they are whole milliseconds in every window


class Meter(Record, frozen=True):
    """What has been used. The default is that of a quota that nobody has used.

    at_ms: wall time; of FIXED the begin of the window that `used` is about, of TOKEN_BUCKET when it was counted.
    used: FIXED: units of that window; TOKEN_BUCKET: whole units that were missing. part: TOKEN_BUCKET: what was missing
    besides, in 1/window of a unit. log: SLIDING: times and units, oldest first.
    """

    at_ms: int = 0
    used: int = 0
    part: int = 0
    log: tuple[tuple[int, int], ...] = ()


class Rate(Record, frozen=True):
    """The settings that a meter counts by. window_ms: a multiple of 1,000."""

    mode: str
    limit: int
    window_ms: int


def used(rate: Rate, meter: Meter, at_ms: int) -> int:
    """Units that count at that moment, not before the meter's last take; may be above a limit that was lowered."""
    if rate.mode == FIXED:
        return meter.used if meter.at_ms == window_start(rate, at_ms) else 0
    if rate.mode == SLIDING:
        return sum(units for _, units in _live(rate, meter, at_ms))
    return -(-_missing(rate, meter, at_ms) // rate.window_ms)


def left(rate: Rate, meter: Meter, at_ms: int) -> int:
    """Units that can be taken at that moment."""
    return max(0, rate.limit - used(rate, meter, at_ms))


def take(rate: Rate, meter: Meter, units: int, at_ms: int) -> Meter:
    """The meter after so many units were taken, of those that are left."""
    assert 0 < units <= left(rate, meter, at_ms), (rate, meter, units, at_ms)
    return _add(rate, meter, units, at_ms)


def fits_at(rate: Rate, meter: Meter, units: int, from_ms: int) -> int:
    """The first moment, not before from_ms, at which so many units are left if nobody takes any meanwhile.

    units: of more than the limit the last ones, when whatever is left is taken at once by those before.
    """
    if rate.mode == TOKEN_BUCKET:
        short = _missing(rate, meter, from_ms) - (rate.limit - units) * rate.window_ms
        return from_ms + max(0, -(-short // rate.limit))
    whole, rest = divmod(units - 1, rate.limit)
    rest += 1  # 1 to limit: the units of the last window that is needed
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
    """The meter for other settings: what counts goes on counting, as taken now where the way of counting changed.

    A bucket that becomes smaller than what it lacks is empty.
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
    """Since when what counts at that moment is counted."""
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
    """The log with what falls into one slice added up, at the time of its last entry."""
    slice_ms = rate.window_ms // SLICES
    summed: dict[int, tuple[int, int]] = {}
    for at_ms, units in log:
        before = summed.get(at_ms // slice_ms, (0, 0))
        summed[at_ms // slice_ms] = (at_ms, before[1] + units)
    return list(summed.values())


def _missing(rate: Rate, meter: Meter, at_ms: int) -> int:
    """What the bucket lacks, in 1/window of a unit."""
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
