"""Rate-limiting algorithms, compared with reference implementations that use fractions and lists of takes."""

from __future__ import annotations

from fractions import Fraction

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runstate_statemachine.primitives.quotas.algorithms import (
    FIXED,
    LOG_MAX,
    SLICES,
    SLIDING,
    TOKEN_BUCKET,
    Meter,
    Rate,
    convert,
    fits_at,
    left,
    take,
    used,
    window_start,
)
from runstate_statemachine.schema.types import COUNT_MAX

MODES = (FIXED, SLIDING, TOKEN_BUCKET)
START_MS = 1_767_225_600_000

modes = st.sampled_from(MODES)
limits = st.sampled_from([1, 2, 3, 7, 100])
windows = st.sampled_from([1_000, 7_000, 60_000])
# Time steps in thousandths of the window, and the units requested at each as a share of the limit.
asks = st.lists(st.tuples(st.sampled_from([0, 1, 19, 20, 21, 333, 999, 1_000, 1_001, 2_500]), st.integers(1, 100)))


def _taken(rate: Rate, wanted: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Consume the available units at each request. Return the times and units consumed."""
    meter, now_ms, taken = Meter(), START_MS + 137, []
    for step, share in wanted:
        now_ms += step * rate.window_ms // 1_000
        units = max(1, rate.limit * share // 100)
        if units <= left(rate, meter, now_ms):
            meter = take(rate, meter, units, now_ms)
            taken.append((now_ms, units))
    return taken


@given(limits, windows, asks)
def test_no_fixed_window_has_more_than_its_limit(limit: int, window_ms: int, wanted: list[tuple[int, int]]) -> None:
    taken = _taken(Rate(FIXED, limit, window_ms), wanted)
    for start in {at_ms // window_ms for at_ms, _ in taken}:
        assert sum(units for at_ms, units in taken if at_ms // window_ms == start) <= limit


@given(limits, windows, asks)
def test_no_sliding_window_has_more_than_its_limit(limit: int, window_ms: int, wanted: list[tuple[int, int]]) -> None:
    taken = _taken(Rate(SLIDING, limit, window_ms), wanted)
    for start_ms, _ in taken:  # it suffices to check windows that start at a consumption
        assert sum(units for at_ms, units in taken if start_ms <= at_ms < start_ms + window_ms) <= limit


@given(limits, windows, asks)
def test_a_bucket_is_exact_to_a_fraction_of_a_unit(limit: int, window_ms: int, wanted: list[tuple[int, int]]) -> None:
    rate, meter, level = Rate(TOKEN_BUCKET, limit, window_ms), Meter(), Fraction(limit)
    now_ms = START_MS
    for step, share in wanted:
        passed_ms = step * window_ms // 1_000
        now_ms += passed_ms
        level = min(Fraction(limit), level + Fraction(limit * passed_ms, window_ms))
        assert left(rate, meter, now_ms) == level.numerator // level.denominator
        units = max(1, limit * share // 100)
        if units <= level:
            meter, level = take(rate, meter, units, now_ms), level - units
        else:
            wait = (units - level) * window_ms / limit
            assert fits_at(rate, meter, units, now_ms) == now_ms + -(-wait.numerator // wait.denominator)


@given(modes, limits, windows, asks, st.integers(1, 100))
def test_fits_at_is_the_earliest_time(
    mode: str, limit: int, window_ms: int, wanted: list[tuple[int, int]], share: int
) -> None:
    rate, meter, now_ms = Rate(mode, limit, window_ms), Meter(), START_MS
    for step, ask in wanted:
        now_ms += step * window_ms // 1_000
        units = max(1, limit * ask // 100)
        if units <= left(rate, meter, now_ms):
            meter = take(rate, meter, units, now_ms)
    units = max(1, limit * share // 100)
    at_ms = fits_at(rate, meter, units, now_ms)
    assert at_ms >= now_ms
    assert left(rate, meter, at_ms) >= units
    assert at_ms == now_ms or left(rate, meter, at_ms - 1) < units
    assert fits_at(rate, meter, units, at_ms) == at_ms


@given(modes, limits, windows, asks, st.lists(st.integers(1, 100), min_size=1))
def test_fits_at_predicts_when_all_waiters_are_served(
    mode: str, limit: int, window_ms: int, wanted: list[tuple[int, int]], line: list[int]
) -> None:
    rate, meter, now_ms = Rate(mode, limit, window_ms), Meter(), START_MS
    for step, ask in wanted:
        now_ms += step * window_ms // 1_000
        units = max(1, limit * ask // 100)
        if units <= left(rate, meter, now_ms):
            meter = take(rate, meter, units, now_ms)
    hint_ms = fits_at(rate, meter, len(line), now_ms)
    for _ in line:  # one unit each, so that each window is fully used
        now_ms = fits_at(rate, meter, 1, now_ms)
        meter = take(rate, meter, 1, now_ms)
    assert now_ms <= hint_ms or mode == SLIDING
    assert now_ms >= hint_ms or mode == SLIDING
    if mode == SLIDING:  # merged consumptions free a unit a fraction of the window late
        assert abs(now_ms - hint_ms) <= (len(line) // limit + 1) * window_ms // SLICES


def test_a_sliding_window_is_exact_while_its_takes_are_few() -> None:
    rate, meter = Rate(SLIDING, LOG_MAX, 1_000), Meter()
    for number in range(LOG_MAX):
        meter = take(rate, meter, 1, START_MS + number)
    assert left(rate, meter, START_MS + 999) == 0
    assert [left(rate, meter, START_MS + 1_000 + number) for number in range(LOG_MAX)] == list(range(1, LOG_MAX + 1))


@pytest.mark.slow
def test_sliding_window_log_is_bounded() -> None:
    rate, meter, now_ms = Rate(SLIDING, 1_000_000, 60_000), Meter(), START_MS
    longest, times = 0, []
    for number in range(20_000):
        now_ms += (number * 7) % 29
        times.append(now_ms)
        meter = take(rate, meter, 1, now_ms)
        longest = max(longest, len(meter.log))
    assert longest == LOG_MAX
    real = sum(1 for at_ms in times if at_ms + 60_000 > now_ms)
    counted = used(rate, meter, now_ms)
    assert real <= counted <= real + 1 + real // SLICES


def test_simultaneous_takes_are_merged_exactly() -> None:
    rate, meter = Rate(SLIDING, 1_000, 1_000), Meter()
    for _ in range(1_000):
        meter = take(rate, meter, 1, START_MS)
    assert len(meter.log) <= LOG_MAX
    assert left(rate, meter, START_MS + 999) == 0
    assert left(rate, meter, START_MS + 1_000) == 1_000


@pytest.mark.parametrize("mode", MODES)
def test_largest_values_are_counted_and_serialized(mode: str) -> None:
    rate = Rate(mode, COUNT_MAX, 86_400_000)
    meter = take(rate, Meter(), COUNT_MAX - 1, START_MS)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(meter), type=Meter) == meter
    assert (used(rate, meter, START_MS), left(rate, meter, START_MS)) == (COUNT_MAX - 1, 1)
    meter = take(rate, meter, 1, START_MS + 1)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(meter), type=Meter) == meter


@pytest.mark.parametrize("old", MODES)
@pytest.mark.parametrize("new", MODES)
def test_usage_survives_a_change_of_settings(old: str, new: str) -> None:
    before, after = Rate(old, 10, 60_000), Rate(new, 8, 10_000)
    meter = take(before, Meter(), 6, START_MS + 5_000)
    meter = convert(before, after, meter, START_MS + 5_000)
    assert used(after, meter, START_MS + 5_000) == 6
    assert left(after, meter, START_MS + 5_000) == 2
    assert left(after, meter, START_MS + 15_000) == 8
    lower = Rate(new, 3, 10_000)
    meter = convert(after, lower, meter, START_MS + 5_000)
    assert left(lower, meter, START_MS + 5_000) == 0
    later_ms = fits_at(lower, meter, 3, START_MS + 5_000)
    assert left(lower, meter, later_ms) == 3


@pytest.mark.parametrize("mode", MODES)
def test_unused_meter_is_unaffected_by_a_change_of_settings(mode: str) -> None:
    assert convert(Rate(FIXED, 10, 60_000), Rate(mode, 8, 10_000), Meter(), START_MS) == Meter()


def test_bucket_refills_at_the_old_rate_until_resized() -> None:
    before, after = Rate(TOKEN_BUCKET, 10, 10_000), Rate(TOKEN_BUCKET, 20, 10_000)
    meter = take(before, Meter(), 10, START_MS)
    meter = convert(before, after, meter, START_MS + 4_500)  # 4.5 units were refilled
    assert [left(after, meter, START_MS + ms) for ms in (4_500, 4_749, 4_750, 7_249, 7_250)] == [14, 14, 15, 19, 20]


def test_window_start_in_each_mode() -> None:
    assert window_start(Rate(FIXED, 1, 7_000), 20_999) == 14_000
    assert window_start(Rate(SLIDING, 1, 7_000), 20_999) == 13_999
    assert window_start(Rate(TOKEN_BUCKET, 1, 7_000), 5) == 0


@pytest.mark.parametrize("old", MODES)
def test_bucket_shrunk_below_its_usage_is_empty(old: str) -> None:
    before, after = Rate(old, COUNT_MAX, 60_000), Rate(TOKEN_BUCKET, 2, 60_000)
    meter = convert(before, after, take(before, Meter(), COUNT_MAX, START_MS), START_MS)
    assert [left(after, meter, START_MS + ms) for ms in (0, 29_999, 30_000, 60_000)] == [0, 0, 1, 2]
    assert fits_at(after, meter, 2, START_MS) == START_MS + 60_000
