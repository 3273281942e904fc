"""UTC day, week and month boundaries, computed with integer arithmetic.

The calendar is Gregorian with days of 86,400 seconds, as in RFC 3339. Years are counted from March, so that the leap
day comes last (H. S. Warren and E. G. Richards; as in H. Hinnant, `chrono`, 2014).
"""

DAY = "DAY"
WEEK = "WEEK"  # starts on Monday
MONTH = "MONTH"
DAY_MS = 86_400_000

_DAYS_400_YEARS = 146_097  # the calendar repeats with this period
_EPOCH = 719_468  # days from 0000-03-01 to 1970-01-01
_THURSDAY = 3  # the weekday of 1970-01-01, counted from Monday


def next_start(period: str, wall_ms: int) -> int:
    """Return the start of the next DAY, WEEK or MONTH after `wall_ms`, in Unix milliseconds."""
    day = wall_ms // DAY_MS
    if period == DAY:
        return (day + 1) * DAY_MS
    if period == WEEK:
        return (day + 7 - (day + _THURSDAY) % 7) * DAY_MS
    assert period == MONTH, period
    year, month = month_of(day)
    return (days_before(year, month + 1) if month < 12 else days_before(year + 1, 1)) * DAY_MS


def start(period: str, wall_ms: int) -> int:
    """Return the start of the DAY, WEEK or MONTH that contains `wall_ms`, in Unix milliseconds."""
    if period == MONTH:
        return days_before(*month_of(wall_ms // DAY_MS)) * DAY_MS
    return next_start(period, wall_ms) - (7 if period == WEEK else 1) * DAY_MS


def days_before(year: int, month: int) -> int:
    """Return the number of days from 1970-01-01 to the first day of a month."""
    year, month_from_march = (year, month - 3) if month > 2 else (year - 1, month + 9)
    centuries_4, year = divmod(year, 400)
    day_of_year = (153 * month_from_march + 2) // 5
    return centuries_4 * _DAYS_400_YEARS + year * 365 + year // 4 - year // 100 + day_of_year - _EPOCH


def month_of(day: int) -> tuple[int, int]:
    """Return the year and month (1 to 12) of a day counted from 1970-01-01."""
    centuries_4, day = divmod(day + _EPOCH, _DAYS_400_YEARS)
    year = (day - day // 1460 + day // 36_524 - day // 146_096) // 365
    day_of_year = day - (365 * year + year // 4 - year // 100)
    month_from_march = (5 * day_of_year + 2) // 153
    year += centuries_4 * 400
    return (year, month_from_march + 3) if month_from_march < 10 else (year + 1, month_from_march - 9)
