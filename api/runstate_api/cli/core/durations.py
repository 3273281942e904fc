"""Format durations and relative times for display."""

import re
from datetime import datetime

_TIME = re.compile(r"(?:(until|at) )?(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z)")

_UNITS = ((86_400, "d"), (3_600, "h"), (60, "m"))


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that fits at least twice: 90s, 45m, 30h, 12d."""
    whole = max(0, int(seconds))
    return next((f"{whole // size}{unit}" for size, unit in _UNITS if whole >= 2 * size), f"{whole}s")


def age(at: str, now: datetime) -> str:
    """Format the time elapsed since an RFC 3339 timestamp."""
    return format_duration((now - datetime.fromisoformat(at)).total_seconds())


def relative(at: str | None, now: datetime) -> str | None:
    """Format a timestamp as `in 25s` or `3m ago`. Return None if there is no timestamp."""
    if at is None:
        return None
    seconds = (datetime.fromisoformat(at) - now).total_seconds()
    return f"in {format_duration(seconds)}" if seconds > 0 else f"{format_duration(-seconds)} ago"


def with_relative_times(sentence: str, now: datetime) -> str:
    """Make the timestamps in an API message relative: `until …` becomes `for 25s more`, and `at …` becomes `in 25s`."""

    def replace(match: re.Match[str]) -> str:
        left = (datetime.fromisoformat(match[2]) - now).total_seconds()
        return f"for {format_duration(left)} more" if match[1] == "until" else str(relative(match[2], now))

    return _TIME.sub(replace, sentence)
