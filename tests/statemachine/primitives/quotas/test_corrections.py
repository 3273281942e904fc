"""Refunds and debt in all three modes, compared with brute force over the list of takes."""

from __future__ import annotations

from collections.abc import Iterator
from fractions import Fraction
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runstate_statemachine.primitives.quotas.algorithms import (
    DEBT_WINDOWS,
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
    overdraw,
    refund,
    take,
    used,
)

START_MS = 1_767_225_600_000
WINDOW_MS = 1_000
TICK_MS = 50

every_mode = pytest.mark.parametrize("mode", [FIXED, SLIDING, TOKEN_BUCKET])
seeds = st.integers(0, 2**32 - 1)


def actual_usage(rate: Rate, random: Random, steps_ms: list[int], most: int) -> list[tuple[int, int]]:
    """Take estimates greedily and refund parts of them later. Return the time and the actual units of each take."""
    meter, now_ms, takes, unsettled = Meter(), START_MS, [], []
    for _ in range(400):
        now_ms += random.choice(steps_ms)
        if not used(rate, meter, now_ms):
            meter = Meter()  # as a quota does when it is fully replenished
        if unsettled and random.random() < 0.4:
            taken_ms, unused = unsettled.pop(random.randrange(len(unsettled)))
            meter = refund(rate, meter, unused, taken_ms, now_ms)
        elif units := min(left(rate, meter, now_ms), random.choice([1, most, random.randint(1, most)])):
            unused = random.choice([0, units, random.randint(0, units)])
            meter = take(rate, meter, units, now_ms, refundable=bool(unused))
            takes.append((now_ms, units - unused))
            unsettled += [(now_ms, unused)] * bool(unused)
        assert len(meter.log) <= LOG_MAX
    return takes


def excess(rate: Rate, takes: list[tuple[int, int]]) -> Fraction:
    """Return by how much the takes exceed what the mode allows, in the worst interval."""
    worst = 0
    for first, (from_ms, _) in enumerate(takes):
        total = 0
        for at_ms, units in takes[first:]:
            if rate.mode == SLIDING and at_ms >= from_ms + WINDOW_MS:
                break
            if rate.mode == FIXED and at_ms // WINDOW_MS != from_ms // WINDOW_MS:
                break
            total += units
            refilled = rate.limit * (at_ms - from_ms) if rate.mode == TOKEN_BUCKET else 0
            worst = max(worst, (total - rate.limit) * WINDOW_MS - refilled)
    return Fraction(worst, WINDOW_MS)


@pytest.mark.slow
@every_mode
@given(seeds, st.sampled_from([1, 7, 100]))
def test_refunds_never_let_actual_usage_exceed_the_limit(mode: str, seed: int, limit: int) -> None:
    rate = Rate(mode, limit, WINDOW_MS)
    assert not excess(rate, actual_usage(rate, Random(seed), [0, 20, 20, 40, 100, 300], limit))


@pytest.mark.slow
@every_mode
@given(seeds, st.sampled_from([100, 1_000, 10_000]))
def test_merged_takes_cost_a_bucket_at_most_one_slice_and_other_modes_nothing(mode: str, seed: int, most: int) -> None:
    rate = Rate(mode, 10_000, WINDOW_MS)
    allowed = rate.limit // SLICES if mode == TOKEN_BUCKET else 0
    assert excess(rate, actual_usage(rate, Random(seed), [0, 1, 1, 2, 3, 19], most)) <= allowed


class Reference:
    """A quota that advances tick by tick, and repays its debt with whatever each tick frees."""

    def __init__(self, rate: Rate) -> None:
        self.rate, self.now_ms, self.debt = rate, START_MS, 0
        self.counted: dict[int, int] = {}  # FIXED and SLIDING: units by time
        self.missing = Fraction(0)  # TOKEN_BUCKET

    def used(self) -> int:
        return sum(self.counted.values()) + self.debt - int(-self.missing // 1)

    def tick(self) -> None:
        self.now_ms += TICK_MS
        self.missing = max(Fraction(0), self.missing - Fraction(self.rate.limit * TICK_MS, WINDOW_MS))
        from_ms = self.now_ms - (self.now_ms % WINDOW_MS if self.rate.mode == FIXED else WINDOW_MS - 1)
        self.counted = {at_ms: units for at_ms, units in self.counted.items() if at_ms >= from_ms}
        self.add(0)

    def add(self, units: int) -> None:
        if self.rate.mode == TOKEN_BUCKET:
            self.missing += units
            return
        repaid = max(0, min(self.debt + units, self.rate.limit - sum(self.counted.values())))
        self.debt += units - repaid
        self.counted[self.now_ms] = self.counted.get(self.now_ms, 0) + repaid

    def refund(self, units: int, taken_ms: int) -> None:
        if taken_ms in self.counted:
            self.counted[taken_ms] -= units
            self.add(0)


def histories(mode: str, random: Random) -> Iterator[tuple[Meter, Reference]]:
    """Yield a meter and its reference after each of many takes, overuses and, except in a bucket, refunds."""
    rate = Rate(mode, random.choice([1, 3, 10, 97]), WINDOW_MS)
    meter, reference, unsettled = Meter(), Reference(rate), []
    for _ in range(60):
        for _ in range(random.choice([0, 1, 1, 3, 7, 19, 20, 45])):
            reference.tick()
        now_ms, units = reference.now_ms, random.randint(1, rate.limit)
        if random.random() < 0.2:
            units *= random.choice([1, 1, 4])
            meter = overdraw(rate, meter, units, now_ms)
            reference.add(units)
        elif unsettled and mode != TOKEN_BUCKET and random.random() < 0.4:
            taken_ms, units = unsettled.pop()
            meter = refund(rate, meter, units, taken_ms, now_ms)
            reference.refund(units, taken_ms)
        elif units <= left(rate, meter, now_ms):
            meter = take(rate, meter, units, now_ms, refundable=True)
            reference.add(units)
            unsettled.append((now_ms, random.randint(1, units)))
        yield meter, reference


@pytest.mark.slow
@every_mode
@given(seeds)
def test_debt_is_repaid_exactly_by_the_next_free_units(mode: str, seed: int) -> None:
    for meter, reference in histories(mode, Random(seed)):
        assert used(reference.rate, meter, reference.now_ms) == reference.used()


@pytest.mark.slow
@every_mode
@given(seeds)
def test_fits_at_is_the_earliest_time_even_in_debt(mode: str, seed: int) -> None:
    random = Random(seed)
    for meter, reference in histories(mode, random):
        rate, from_ms = reference.rate, reference.now_ms + random.choice([0, 0, 1, 1_500])
        units = random.randint(1, rate.limit)
        at_ms = fits_at(rate, meter, units, from_ms)
        assert at_ms >= from_ms
        assert left(rate, meter, at_ms) >= units
        assert all(left(rate, meter, earlier_ms) < units for earlier_ms in range(at_ms - 1, from_ms - 1, -333))


@given(st.sampled_from([1, 2, 20]), st.integers(1, 100))
def test_a_bucket_refunds_what_it_has_not_refilled(units_per_ms: int, after_ms: int) -> None:
    rate, units = Rate(TOKEN_BUCKET, units_per_ms * WINDOW_MS, WINDOW_MS), 500
    meter = take(rate, Meter(), units, START_MS, refundable=True)
    meter = take(rate, meter, 300, START_MS + after_ms)
    assert used(rate, refund(rate, meter, units, START_MS, START_MS + after_ms), START_MS + after_ms) == 300


@every_mode
def test_debt_is_capped(mode: str) -> None:
    rate = Rate(mode, 10, WINDOW_MS)
    meter = overdraw(rate, Meter(), 10**9, START_MS)
    assert fits_at(rate, meter, 10, START_MS) == START_MS + (DEBT_WINDOWS + 1) * WINDOW_MS


@every_mode
@pytest.mark.parametrize("new_mode", [FIXED, SLIDING, TOKEN_BUCKET])
def test_debt_survives_a_change_of_settings(mode: str, new_mode: str) -> None:
    old, new = Rate(mode, 10, WINDOW_MS), Rate(new_mode, 11, WINDOW_MS)
    assert used(new, convert(old, new, overdraw(old, Meter(), 50, START_MS), START_MS), START_MS) == 50


@pytest.mark.parametrize("mode", [FIXED, SLIDING])
def test_debt_after_a_lowered_limit_is_repaid_at_the_new_rate(mode: str) -> None:
    old, new = Rate(mode, 100, WINDOW_MS), Rate(mode, 10, WINDOW_MS)
    meter = convert(old, new, take(old, Meter(), 100, START_MS), START_MS)
    assert fits_at(new, overdraw(new, meter, 50, START_MS), 1, START_MS) == START_MS + 6 * WINDOW_MS
