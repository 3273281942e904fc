"""The SDK accepts durations and amounts of money as numbers or strings.

A duration is a number of seconds, a `timedelta`, or a string such as `"500ms"`, `"60"`, `"minute"`, `"10 minutes"` or
`"1h30m"`. The units are week (`w`), day (`d`), hour (`h`), minute (`min`, `m`), second (`s`) and millisecond (`ms`), in
any letter case. Months, years and `M` are rejected as ambiguous.

Money is given in major units, such as `0.40` or `"0.40"`. The functions below convert between major units and whole
minor units, such as cents, with exact decimal arithmetic. For consistency with clients in other languages, they treat
an integer above 2^53 as the nearest 64-bit float; pass a string or `Decimal` to keep all its digits.
"""

from __future__ import annotations

import math
import re
from datetime import date, datetime, timedelta
from decimal import ROUND_HALF_UP, Context, Decimal
from itertools import pairwise
from typing import overload

from runstate.errors import ConfigError

Duration = int | float | str | timedelta
Per = int | float | str | timedelta
Amount = int | float | str | Decimal
Moment = str | datetime

_AMOUNT = re.compile(r"[0-9]+(?:\.[0-9]+)?")
_TERM = re.compile(rf"({_AMOUNT.pattern})\s*([A-Za-z]+)")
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
_WINDOW_SECONDS = (1, 86_400)
_EXACT_MAX = 2**53  # above this, a 64-bit float cannot represent every integer
_WIDE = Context(prec=1000)  # more digits than the longest float has

_DATE = re.compile(r"\s*[0-9]{4}-[0-9]{2}-[0-9]{2}")


def check_count(value: object, what: str, low: int = 1, high: int | None = None) -> int:
    """Return `value` if it is an integer from `low` to `high`. Otherwise raise ConfigError, naming it as `what`."""
    whole = isinstance(value, int) and not isinstance(value, bool)
    if not whole or not low <= value or (high is not None and value > high):  # type: ignore[operator]
        bound = f"{low} or more" if high is None else f"{low} to {high}"
        raise ConfigError(f"{what}: must be a whole number, {bound}, not {value!r:.80}")
    return value  # type: ignore[return-value]


# ---------------------------------------------------------------------- durations and points in time


def parse_duration(value: Duration, what: str = "duration") -> float:
    """Convert a duration to seconds, 0 or more. Raises ConfigError, naming the value as `what`."""
    if isinstance(value, str):
        seconds = _parse_text(value, what)
    elif isinstance(value, timedelta):
        seconds = value.total_seconds()
    else:
        seconds = _as_float(value, f"{what}: must be a number of seconds, a timedelta or a string such as '30s'")
    if not (math.isfinite(seconds) and seconds >= 0):
        raise ConfigError(f"{what}: {value!r:.80} must be 0 seconds or more")
    return seconds


def _parse_text(value: str, what: str) -> float:
    text = value.strip()
    if _AMOUNT.fullmatch(text):
        return float(text)
    if len(text) > 2 and text.lower() in _SECONDS:  # not a bare symbol, which suggests that its number is missing
        return _SECONDS[text.lower()]
    terms = _TERM.findall(text) if _TERMS.fullmatch(text) else []
    if any(unit == "M" for _, unit in terms):
        raise ConfigError(f"{what}: {value!r:.80} is ambiguous, because 'M' can mean months; write 'm' for minutes")
    if _CALENDAR_UNIT.search(text):
        raise ConfigError(f"{what}: {value!r:.80} is ambiguous, because months and years vary in length; use days")
    sizes = [_SECONDS.get(unit.lower(), 0.0) for _, unit in terms]
    if not sizes or not all(larger > smaller for larger, smaller in pairwise([*sizes, 0.0])):
        raise ConfigError(
            f"{what}: {value!r:.80} is not a duration; use a number of seconds, a timedelta, or a string such as "
            "'30s', 'minute', '10 minutes' or '1h30m'. The units are week (w), day (d), hour (h), minute (min, m), "
            "second (s) and millisecond (ms), largest first"
        )
    return sum(float(number) * size for (number, _), size in zip(terms, sizes, strict=True))


def parse_per(value: Per) -> int:
    """Convert a quota window to whole seconds.

    Args:
        value: A duration, such as `"minute"` or `"10s"`.

    Raises:
        ConfigError: The value is not a whole number of seconds from 1 second to 1 day.
    """
    seconds = parse_duration(value, "per")
    low, high = _WINDOW_SECONDS
    whole = math.floor(seconds + 0.5)
    if not low <= whole <= high or abs(whole - seconds) > 1e-9:
        raise ConfigError(
            f"per: {value!r:.80} must be whole seconds, from 1 second to 1 day; "
            "scale the limit to such a window, for example 'second', 'minute', 'hour' or 'day'"
        )
    return whole


def parse_deadline(deadline: Duration | datetime, what: str) -> float | datetime:
    """Convert a point in time to an aware datetime, and a duration to seconds. Raises ConfigError."""
    if isinstance(deadline, date) or (isinstance(deadline, str) and _DATE.match(deadline)):
        return parse_moment(deadline, what)
    return parse_duration(deadline, what)


def parse_moment(moment: object, what: str) -> datetime:
    """Convert a user's datetime or timestamp to an aware datetime. Raises ConfigError, naming it as `what`."""
    if isinstance(moment, datetime):
        if moment.utcoffset() is None:
            raise ConfigError(f"{what}: the datetime has no time zone; set one, for example with `.astimezone()`")
        return moment
    cause = ""
    if isinstance(moment, str):
        try:
            parsed = datetime.fromisoformat(moment.strip().upper())
        except ValueError as error:
            cause = f" ({error})"
        else:
            if parsed.tzinfo is not None:
                return parsed
    raise ConfigError(
        f"{what}: must be a datetime or a timestamp with a time zone, such as '2030-01-31T09:00:00Z' or "
        f"'2030-01-31 09:00+01:00', not {moment!r:.80}{cause}"
    )


@overload
def to_rfc3339(moment: Moment, what: str) -> str: ...


@overload
def to_rfc3339(moment: Moment | None, what: str) -> str | None: ...


def to_rfc3339(moment: Moment | None, what: str) -> str | None:
    """Format a datetime, and return a string or None unchanged.

    Raises ConfigError for a datetime without a time zone. `what` names the argument in the message.
    """
    if not isinstance(moment, datetime):
        return moment
    return parse_moment(moment, what).isoformat()


# ---------------------------------------------------------------------- money


def to_minor(amount: Amount, scale: int, what: str = "amount") -> str:
    """Convert an amount from major units to minor units.

    Args:
        amount: The amount, 0 or more. A string must fit the scale exactly. A number is rounded half up. A float is
            rounded from its shortest decimal form, so `0.1 + 0.2` means 0.30.
        scale: The number of decimal places of a minor unit, such as 2 for cents.
        what: The name of the amount in error messages.

    Returns:
        A string of digits, such as `"250"` for `"2.50"` at scale 2.

    Raises:
        ConfigError: The amount is negative, is not a finite number, or is a string with too many decimal places.
    """
    if isinstance(amount, str):
        text = amount.strip()
        if _AMOUNT.fullmatch(text) is None:
            raise ConfigError(f"{what}: {amount!r} is not a decimal amount; use a string such as '2.50'")
        exact = Decimal(text).scaleb(scale, _context(text))
        if exact != exact.to_integral_value():
            raise ConfigError(f"{what}: {amount!r} has more than {scale} decimal places")
    else:
        number = _as_float(amount, f"{what}: must be a number or a decimal string")
        if not (math.isfinite(number) and number >= 0):
            raise ConfigError(f"{what}: {amount!r} must be 0 or more")
        as_it_is = isinstance(amount, Decimal) or (isinstance(amount, int) and amount <= _EXACT_MAX)
        exact = Decimal(amount if as_it_is else repr(number)).scaleb(scale, _WIDE)
    return str(int(exact.to_integral_value(ROUND_HALF_UP)))


def from_minor(minor: str, scale: int) -> str:
    """Convert an amount from minor units to major units.

    Args:
        minor: The number of minor units, as a string of digits.
        scale: The number of decimal places of a minor unit, such as 2 for cents.

    Returns:
        A decimal string, such as `"2.50"` for `"250"` at scale 2.
    """
    value = int(minor)
    digits = str(abs(value)).rjust(scale + 1, "0")
    sign = "-" if value < 0 else ""
    return f"{sign}{digits[:-scale]}.{digits[-scale:]}" if scale else sign + digits


def _context(text: str) -> Context:
    return Context(prec=max(28, len(text)))


def _as_float(value: object, message: str) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float, Decimal)):
        raise ConfigError(f"{message}, not {type(value).__name__}")
    try:
        return float(value)
    except OverflowError:
        return math.inf
