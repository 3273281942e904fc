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

A take can be corrected. Unused units are refunded while the take still counts: until its fixed window ends, or for one
window in the other modes. A bucket refills its oldest takes first and refunds only what it has not refilled, because
other takes may have used that already. It finds this part in a log like the sliding window's, so a refund can exceed
it by the refill of one slice. Units used beyond a take are debt, which the next free units repay before any other take.
Debt is capped at DEBT_WINDOWS times the limit.

The times passed in never decrease. After a limit is lowered, usage can exceed it; no units are left then.
"""

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.schema.types import COUNT_MAX, Record

FIXED = "FIXED"
SLIDING = "SLIDING"
TOKEN_BUCKET = "TOKEN_BUCKET"
LOG_MAX = 64
SLICES = 50  # per sliding window; 20 ms each for one second, so always whole milliseconds
DEBT_WINDOWS = 1_000


class Meter(Record, frozen=True):
    """The usage of a quota. The default value is an unused quota.

    Attributes:
        at_ms: Wall time. FIXED: start of the window that `used` counts. TOKEN_BUCKET: time of the last update.
        used: FIXED: units used in that window. TOKEN_BUCKET: whole units missing from the bucket at `at_ms`.
        part: TOKEN_BUCKET: the additional missing fraction, in 1/window of a unit.
        log: (time, units) pairs, oldest first. SLIDING: all takes. TOKEN_BUCKET: the takes since a refundable one.
        debt: FIXED and SLIDING: overused units that are not counted in a window yet. A bucket's debt is in `used`.
    """

    at_ms: int = 0
    used: int = 0
    part: int = 0
    log: tuple[tuple[int, int], ...] = ()
    debt: int | UnsetType = UNSET


class Rate(Record, frozen=True):
    """The settings of a quota. `window_ms` is a multiple of 1,000."""

    mode: str
    limit: int
    window_ms: int


def used(rate: Rate, meter: Meter, at_ms: int) -> int:
    """Return the usage at `at_ms`, which must not precede the last take. It includes debt."""
    meter = _repaid(rate, meter, at_ms)
    if rate.mode == FIXED:
        return meter.used + (meter.debt or 0) if meter.at_ms == window_start(rate, at_ms) else 0
    if rate.mode == SLIDING:
        return sum(units for _, units in _live(rate, meter, at_ms)) + (meter.debt or 0)
    return -(-_missing(rate, meter, at_ms) // rate.window_ms)


def left(rate: Rate, meter: Meter, at_ms: int) -> int:
    """Return the units that can be taken at `at_ms`."""
    return max(0, rate.limit - used(rate, meter, at_ms))


def take(rate: Rate, meter: Meter, units: int, at_ms: int, *, refundable: bool = False) -> Meter:
    """Return the meter after taking `units`, which must be available."""
    assert 0 < units <= left(rate, meter, at_ms), (rate, meter, units, at_ms)
    return _add(rate, _repaid(rate, meter, at_ms), units, at_ms, refundable=refundable)


def overdraw(rate: Rate, meter: Meter, units: int, at_ms: int) -> Meter:
    """Return the meter after counting `units` that have already been used. What is not available becomes debt."""
    meter = _repaid(rate, meter, at_ms)
    units = min(units, min(rate.limit * (1 + DEBT_WINDOWS), COUNT_MAX) - used(rate, meter, at_ms))
    if units <= 0:
        return meter
    counted = units if rate.mode == TOKEN_BUCKET else min(units, left(rate, meter, at_ms))
    if counted:
        meter = _add(rate, meter, counted, at_ms)
    return replace(meter, log=tuple(_live(rate, meter, at_ms)), debt=(meter.debt or 0) + units - counted or UNSET)


def refund(rate: Rate, meter: Meter, units: int, taken_ms: int, at_ms: int) -> Meter:
    """Return the meter after giving back `units` of a refundable take at `taken_ms`, as far as it still counts."""
    if taken_ms < window_start(rate, at_ms) + (rate.mode != FIXED):
        return meter
    meter = _repaid(rate, meter, at_ms)
    if rate.mode == FIXED:
        after = Meter(at_ms=meter.at_ms, used=max(0, meter.used - units))
        return overdraw(rate, after, meter.debt or 0, at_ms)
    log = _live(rate, meter, at_ms)
    logged_ms = min((ms for ms, _ in log if ms >= taken_ms), default=taken_ms)  # later than the take if merged
    slice_ms = rate.window_ms // SLICES
    if logged_ms // slice_ms != taken_ms // slice_ms:  # the take is no longer logged, so that entry is another one's
        return meter
    logged = sum(amount for ms, amount in log if ms == logged_ms)
    units = min(units, logged)
    rest = [entry for entry in log if entry[0] != logged_ms]
    if logged > units:
        rest.append((logged_ms, logged - units))
    if rate.mode == SLIDING:
        return overdraw(rate, Meter(log=tuple(sorted(rest))), meter.debt or 0, at_ms)
    missing, later = _missing(rate, meter, at_ms), sum(amount for ms, amount in log if ms > logged_ms)
    refunded = max(0, min(units * rate.window_ms, missing - later * rate.window_ms))
    whole, part = divmod(missing - refunded, rate.window_ms)
    return Meter(at_ms=at_ms, used=whole, part=part, log=tuple(sorted(rest)))


def fits_at(rate: Rate, meter: Meter, units: int, from_ms: int) -> int:
    """Return the earliest time from `from_ms` on at which `units` are available, assuming no other takes.

    If `units` exceeds the limit, the result is the time at which the last of them is available, assuming that the
    earlier ones are taken as soon as possible.
    """
    if rate.mode == TOKEN_BUCKET:
        short = _missing(rate, meter, from_ms) - (rate.limit - units) * rate.window_ms
        return from_ms + max(0, -(-short // rate.limit))
    if meter.debt is not UNSET:
        from_ms = max(from_ms, _repaid_at(rate, meter))
        meter = _repaid(rate, meter, from_ms)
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
    empty. Debt remains debt.
    """
    meter = _repaid(old, meter, at_ms)
    taken = used(old, meter, at_ms)
    debt = max(0, taken - old.limit) if old.mode == TOKEN_BUCKET else meter.debt or 0
    same = (old.mode, old.window_ms) == (new.mode, new.window_ms)
    if new.mode == TOKEN_BUCKET:
        lacks = _missing(old, meter, at_ms) if same else taken * new.window_ms
        most = new.limit + min(debt, new.limit * DEBT_WINDOWS)
        whole, part = divmod(min(lacks, most * new.window_ms), new.window_ms)
        return Meter(at_ms=at_ms, used=whole, part=part, log=meter.log if same else ()) if lacks else Meter()
    if not same:
        meter = _add(new, Meter(), taken - debt, at_ms) if taken else Meter()
    return overdraw(new, replace(meter, debt=UNSET), debt, at_ms)


def window_start(rate: Rate, at_ms: int) -> int:
    """Return the start of the period whose usage counts at `at_ms`."""
    if rate.mode == FIXED:
        return at_ms - at_ms % rate.window_ms
    return max(0, at_ms - rate.window_ms)


def _add(rate: Rate, meter: Meter, units: int, at_ms: int, *, refundable: bool = False) -> Meter:
    """Count units in a meter that has no `debt`."""
    if rate.mode == FIXED:
        return Meter(at_ms=window_start(rate, at_ms), used=used(rate, meter, at_ms) + units)
    log = _live(rate, meter, at_ms)
    if rate.mode == SLIDING or refundable or log:
        log.append((at_ms, units))
    if len(log) > LOG_MAX:
        log = _merge_slices(rate, log)
    if rate.mode == SLIDING:
        return Meter(log=tuple(log))
    whole, part = divmod(_missing(rate, meter, at_ms) + units * rate.window_ms, rate.window_ms)
    return Meter(at_ms=at_ms, used=whole, part=part, log=tuple(log))


def _repaid(rate: Rate, meter: Meter, at_ms: int) -> Meter:
    """Return the meter after all units that were freed until `at_ms` have been taken again to repay its debt."""
    if meter.debt is UNSET:
        return meter
    debt, window_ms = meter.debt, rate.window_ms
    if rate.mode == FIXED:
        windows = (at_ms - meter.at_ms) // window_ms
        if not windows:
            return meter
        debt = max(0, debt - (windows - 1) * rate.limit)
        return Meter(window_start(rate, at_ms), min(debt, rate.limit), debt=max(0, debt - rate.limit) or UNSET)
    log = list(meter.log)
    excess = sum(units for _, units in log) - rate.limit  # a window with debt is full, or above a lowered limit
    while excess > 0 and log[0][0] + window_ms <= at_ms:  # units above the limit free nothing when they expire
        ms, units = log.pop(0)
        if units > excess:
            log.insert(0, (ms, units - excess))
        excess -= units
    windows = max(0, min(debt // rate.limit, (at_ms - log[-1][0]) // window_ms))
    log = [(ms + windows * window_ms, units) for ms, units in log]
    debt -= windows * rate.limit
    while debt and log[0][0] + window_ms <= at_ms:
        ms, units = log.pop(0)
        log.append((ms + window_ms, min(units, debt)))
        debt -= min(units, debt)
    return Meter(log=tuple(log), debt=debt or UNSET)


def _repaid_at(rate: Rate, meter: Meter) -> int:
    """Return the time at which the last of the meter's debt is repaid."""
    assert meter.debt is not UNSET, meter
    if rate.mode == FIXED:
        return meter.at_ms + -(-meter.debt // rate.limit) * rate.window_ms
    return _repaid(rate, meter, meter.log[-1][0] + meter.debt * rate.window_ms).log[-1][0]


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
    "overdraw",
    "refund",
    "take",
    "used",
    "window_start",
]
