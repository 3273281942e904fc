"""Parse the durations in flags, and format durations and relative times for display.

The SDK parses durations with units. It is slow to import, so a plain number is converted without it.
"""

import math
import re
from argparse import ArgumentTypeError
from contextlib import suppress
from datetime import UTC, datetime, timedelta

lazy from runstate.config.units import parse_duration
lazy from runstate.errors import ConfigError

_QUOTED = r"""(?<!\w)(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""  # a name, which can itself be a timestamp
_QUOTED_OR_TIME = re.compile(_QUOTED + r"|(?:(until|at) )?(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z)")

_AGE_SECONDS_MAX = 50 * 365 * 86_400
_UNITS = ((86_400, "d"), (3_600, "h"), (60, "m"))


def duration(text: str) -> float:
    """An argparse `type` that converts `90`, `minute`, `10 minutes` or `1h30m` to seconds.

    A plain number can be negative, so the command checks its range.
    """
    with suppress(ValueError):
        if text.isascii() and math.isfinite(seconds := float(text)):
            return seconds
    try:
        return parse_duration(text, "")
    except ConfigError as error:  # argparse names the flag, and a flag cannot be a timedelta
        raise ArgumentTypeError(str(error).removeprefix(": ").replace(", a timedelta,", "")) from None


def whole_seconds(text: str) -> int:
    """Like `duration`, for a flag that takes no fraction of a second."""
    seconds = duration(text)
    if abs(seconds - round(seconds)) > 1e-9:
        raise ArgumentTypeError(f"{text!r} is not a whole number of seconds")
    return round(seconds)


def time_or_age(text: str) -> datetime | timedelta:
    """An argparse `type` for an ISO 8601 time, which is local without an offset, or a duration before now."""
    with suppress(ValueError, OverflowError, ArgumentTypeError):
        if re.match(r"\d{4}-", text):
            return datetime.fromisoformat(text).astimezone(UTC)
        if re.search("[a-zA-Z]", text) and 0 <= (seconds := duration(text)) <= _AGE_SECONDS_MAX:  # 20260131 is no age
            return timedelta(seconds=seconds)
    raise ArgumentTypeError(
        f"{text!r} is neither a duration with a unit, such as 2h, nor a time, such as 2026-01-31 or 2026-01-31T14:30Z"
    )


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that fits at least twice: 90s, 45m, 30h, 12d."""
    whole = max(0, int(seconds))
    return next((f"{whole // size}{unit}" for size, unit in _UNITS if whole >= 2 * size), f"{whole}s")


def format_exact_duration(seconds: int) -> str:
    """Format a positive duration without rounding: 1d, 2h30m, 1m30s."""
    text = ""
    for size, unit in (*_UNITS, (1, "s")):
        count, seconds = divmod(seconds, size)
        text += f"{count}{unit}" if count else ""
    return text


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
        try:
            left = (datetime.fromisoformat(match[2] or "") - now).total_seconds()
        except ValueError:  # a name, or a client's text that only resembles a timestamp
            return match[0]
        return f"for {format_duration(left)} more" if match[1] == "until" else str(relative(match[2], now))

    return _QUOTED_OR_TIME.sub(replace, sentence)
