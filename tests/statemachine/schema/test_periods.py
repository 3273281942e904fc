"""UTC day, week and month boundaries match the standard library's calendar."""

from __future__ import annotations

from calendar import isleap
from datetime import UTC, date, datetime, timedelta
from itertools import pairwise

import pytest

from runstate_statemachine.schema.periods import DAY, DAY_MS, MONTH, WEEK, days_before, month_of, next_start
from runstate_statemachine.schema.types import TIME_MS_MAX, time_ms, time_text

EPOCH = date(1970, 1, 1)


def at(text: str) -> int:
    return time_ms(datetime.fromisoformat(text))


@pytest.mark.parametrize(
    ("period", "now", "then"),
    [
        (DAY, "2026-01-01T00:00:00Z", "2026-01-02T00:00:00.000Z"),
        (DAY, "2026-01-01T23:59:59.999Z", "2026-01-02T00:00:00.000Z"),
        (DAY, "2024-02-28T12:00:00Z", "2024-02-29T00:00:00.000Z"),
        (DAY, "2023-02-28T12:00:00Z", "2023-03-01T00:00:00.000Z"),
        (DAY, "1970-01-01T00:00:00Z", "1970-01-02T00:00:00.000Z"),
        (WEEK, "1970-01-01T00:00:00Z", "1970-01-05T00:00:00.000Z"),
        (WEEK, "2026-01-04T23:59:59.999Z", "2026-01-05T00:00:00.000Z"),
        (WEEK, "2026-01-05T00:00:00Z", "2026-01-12T00:00:00.000Z"),
        (WEEK, "2024-02-27T00:00:00Z", "2024-03-04T00:00:00.000Z"),
        (MONTH, "1970-01-01T00:00:00Z", "1970-02-01T00:00:00.000Z"),
        (MONTH, "2026-02-28T23:59:59.999Z", "2026-03-01T00:00:00.000Z"),
        (MONTH, "2024-02-28T23:59:59.999Z", "2024-03-01T00:00:00.000Z"),
        (MONTH, "2024-02-29T00:00:00Z", "2024-03-01T00:00:00.000Z"),
        (MONTH, "2000-02-29T00:00:00Z", "2000-03-01T00:00:00.000Z"),
        (MONTH, "2100-02-28T00:00:00Z", "2100-03-01T00:00:00.000Z"),
        (MONTH, "2026-12-31T23:59:59.999Z", "2027-01-01T00:00:00.000Z"),
    ],
)
def test_next_start_returns_the_period_boundary(period: str, now: str, then: str) -> None:
    assert time_text(next_start(period, at(now))) == then


@pytest.mark.slow
def test_every_day_of_four_centuries_is_in_its_month() -> None:
    day, last = 0, (date(2371, 1, 1) - EPOCH).days
    while day < last:
        known = EPOCH + timedelta(days=day)
        assert month_of(day) == (known.year, known.month)
        day += 1


@pytest.mark.parametrize("year", [*range(1968, 2110), 2399, 2400, 2401, 4000, 9998, 9999])
def test_months_begin_where_the_calendar_says(year: int) -> None:
    for month in range(1, 13):
        assert days_before(year, month) == (date(year, month, 1) - EPOCH).days
    assert days_before(year, 3) - days_before(year, 2) == (29 if isleap(year) else 28)


def test_periods_follow_each_other_without_a_gap() -> None:
    for period in (DAY, WEEK, MONTH):
        starts = [next_start(period, at("1999-11-17T05:00:00Z"))]
        while starts[-1] < at("2005-01-01T00:00:00Z"):
            assert next_start(period, starts[-1] - 1) == starts[-1]
            starts.append(next_start(period, starts[-1]))
        lengths = {(later - earlier) // DAY_MS for earlier, later in pairwise(starts)}
        assert lengths == {DAY: {1}, WEEK: {7}, MONTH: {28, 29, 30, 31}}[period]
        weekdays = {datetime.fromtimestamp(start // 1000, UTC).weekday() for start in starts}
        assert period != WEEK or weekdays == {0}


def test_last_representable_time_does_not_overflow() -> None:
    for period in (DAY, WEEK, MONTH):
        assert next_start(period, TIME_MS_MAX) > TIME_MS_MAX
        assert time_text(next_start(period, TIME_MS_MAX)) == "9999-12-31T23:59:59.999Z"


def test_unknown_period_is_rejected() -> None:
    with pytest.raises(AssertionError):
        next_start("YEAR", 0)
