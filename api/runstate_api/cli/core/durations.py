"""Parse the durations in flags, and format durations and relative times for display.

Flags accept the same strings as the SDKs, which the server cannot import. `sdk/fixtures/durations.json` tests them all.
"""

import math
import re
from argparse import ArgumentTypeError
from datetime import datetime
from itertools import pairwise

_TIME = re.compile(r"(?:(until|at) )?(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z)")

_UNITS = ((86_400, "d"), (3_600, "h"), (60, "m"))

_NUMBER = re.compile(r"[0-9]+(?:\.[0-9]+)?")
_TERM = re.compile(rf"({_NUMBER.pattern})\s*([A-Za-z]+)")
_TERMS = re.compile(rf"{_TERM.pattern}(?:,?(?:\s+and\s)?\s*{_TERM.pattern})*")
_CALENDAR_UNIT = re.compile(r"(?<![a-z])(?:mo|mon|month|y|yr|year)s?(?![a-z])", re.IGNORECASE)
_SECONDS = {
    name: seconds
    for seconds, names in (
        (0.001, "ms msec msecs millisecond milliseconds"),
        (1.0, "s sec secs second seconds"),
        (60.0, "m min mins minute minutes"),
        (3600.0, "h hr hrs hour hours"),
        (86_400.0, "d day days"),
        (604_800.0, "w wk wks week weeks"),
    )
    for name in names.split()
}


def duration(text: str) -> float:
    """An argparse `type` that converts `90`, `minute`, `10 minutes` or `1h30m` to seconds.

    A plain number can be negative, so the command checks its range.
    """
    try:
        seconds = float(text) if text.isascii() else math.nan
    except ValueError:
        seconds = _parse_units(text.strip())
    if not math.isfinite(seconds):
        raise ArgumentTypeError(
            f"{text!r} is not a duration; use a number of seconds or a form such as 30s, minute, '10 minutes' or "
            "1h30m. The units are week (w), day (d), hour (h), minute (min, m), second (s) and millisecond (ms), "
            "largest first"
        )
    return seconds


def whole_seconds(text: str) -> int:
    """Like `duration`, for a flag that takes no fraction of a second."""
    seconds = duration(text)
    if abs(seconds - round(seconds)) > 1e-9:
        raise ArgumentTypeError(f"{text!r} is not a whole number of seconds")
    return round(seconds)


def _parse_units(text: str) -> float:
    """Return the seconds, or NaN if the text is not a duration."""
    if len(text) > 2 and text.lower() in _SECONDS:  # not a bare symbol, which suggests that its number is missing
        return _SECONDS[text.lower()]
    terms = _TERM.findall(text) if _TERMS.fullmatch(text) else []
    if any(unit == "M" for _, unit in terms):
        raise ArgumentTypeError(f"{text!r} is ambiguous, because M can mean months; write m for minutes")
    if _CALENDAR_UNIT.search(text):
        raise ArgumentTypeError(f"{text!r} is ambiguous, because months and years vary in length; use days")
    sizes = [_SECONDS.get(unit.lower(), 0.0) for _, unit in terms]
    if not sizes or not all(larger > smaller for larger, smaller in pairwise([*sizes, 0.0])):
        return math.nan
    return sum(float(number) * size for (number, _), size in zip(terms, sizes, strict=True))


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
