"""Days, weeks and months of UTC as moments of wall time, in whole numbers.

The calendar is the Gregorian one, of days of 86,400 seconds, as RFC 3339 writes it. The arithmetic counts a year from
March on, so that the leap day is its last one (H. S. Warren and E. G. Richards; as in H. Hinnant, `chrono`, 2014).
"""

from __future__ import annotations

DAY = "DAY"
WEEK = "WEEK"  # from Monday on
MONTH = "MONTH"
DAY_MS = 86_400_000

_DAYS_400_YEARS = 146_097  # after so many days the calendar repeats itself
_EPOCH = 719_468  # days from the 1st of March of the year 0 to 1970-01-01
_THURSDAY = 3  # days from a Monday to the weekday of 1970-01-01


def next_start(period: str, wall_ms: int) -> int:
    """The first moment after a wall time at which a DAY, WEEK or MONTH begins, in milliseconds since 1970."""
    day = wall_ms // DAY_MS
    if period == DAY:
        return (day + 1) * DAY_MS
    if period == WEEK:
        return (day + 7 - (day + _THURSDAY) % 7) * DAY_MS
    assert period == MONTH, period
    year, month = month_of(day)
    return (days_before(year, month + 1) if month < 12 else days_before(year + 1, 1)) * DAY_MS


def days_before(year: int, month: int) -> int:
    """Days from 1970-01-01 to the first of a month."""
    year, month_from_march = (year, month - 3) if month > 2 else (year - 1, month + 9)
    centuries_4, year = divmod(year, 400)
    day_of_year = (153 * month_from_march + 2) // 5
    return centuries_4 * _DAYS_400_YEARS + year * 365 + year // 4 - year // 100 + day_of_year - _EPOCH


def month_of(day: int) -> tuple[int, int]:
    """The year and the month, 1 to 12, of a day counted from 1970-01-01."""
    centuries_4, day = divmod(day + _EPOCH, _DAYS_400_YEARS)
    year = (day - day // 1460 + day // 36_524 - day // 146_096) // 365
    day_of_year = day - (365 * year + year // 4 - year // 100)
    month_from_march = (5 * day_of_year + 2) // 153
    year += centuries_4 * 400
    return (year, month_from_march + 3) if month_from_march < 10 else (year + 1, month_from_march - 9)
