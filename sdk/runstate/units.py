"""The SDK accepts durations and amounts of money as numbers or strings.

A duration is a number of seconds, or a string such as `"500ms"`, `"30s"`, `"10m"`, `"2h"` or `"1d"`. Money is given in
major units, such as `0.40` or `"0.40"`. The functions below convert between major units and whole minor units, such as
cents, with exact decimal arithmetic. For consistency with clients in other languages, they treat an integer above 2^53
as the nearest 64-bit float; pass a string or `Decimal` to keep all its digits.
"""

from __future__ import annotations

import math
import re
from decimal import ROUND_HALF_UP, Context, Decimal
from typing import Union

from runstate.errors import ConfigError

Duration = Union[int, float, str]  # noqa: UP007  evaluated on Python 3.10 by tools that read annotations
Per = Union[int, float, str]  # noqa: UP007
Amount = Union[int, float, str, Decimal]  # noqa: UP007

_DURATION = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*(ms|s|m|h|d)\s*")
_AMOUNT = re.compile(r"[0-9]+(?:\.[0-9]+)?")
_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}
_WINDOWS = {"second": 1.0, "minute": 60.0, "hour": 3600.0, "day": 86_400.0}
_WINDOW_SECONDS = (1, 86_400)
_EXACT_MAX = 2**53  # above this, a 64-bit float cannot represent every integer
_WIDE = Context(prec=1000)  # more digits than the longest float has


def check_count(value: object, what: str, low: int = 1, high: int | None = None) -> int:
    """Return `value` if it is an integer from `low` to `high`. Otherwise raise ConfigError, naming it as `what`."""
    whole = isinstance(value, int) and not isinstance(value, bool)
    if not whole or not low <= value or (high is not None and value > high):  # type: ignore[operator]
        bound = f"{low} or more" if high is None else f"{low} to {high}"
        raise ConfigError(f"{what}: must be a whole number, {bound}, not {value!r:.80}")
    return value  # type: ignore[return-value]


def parse_duration(value: Duration, what: str = "duration") -> float:
    """Convert a duration to seconds, 0 or more. Raises ConfigError, naming the value as `what`."""
    if isinstance(value, str):
        match = _DURATION.fullmatch(value)
        if match is None:
            raise ConfigError(
                f"{what}: {value!r} is not a duration; use a number of seconds or a string such as '30s', '10m' or '2h'"
            )
        return float(match[1]) * _SECONDS[match[2]]
    seconds = _as_float(value, f"{what}: must be a number of seconds or a string such as '30s'")
    if not (math.isfinite(seconds) and seconds >= 0):
        raise ConfigError(f"{what}: {value!r} must be 0 seconds or more")
    return seconds


def parse_per(value: Per) -> int:
    """Convert a quota window to whole seconds.

    Args:
        value: `"second"`, `"minute"`, `"hour"`, `"day"` or a duration.

    Raises:
        ConfigError: The value is not a whole number of seconds from 1 second to 1 day.
    """
    named = _WINDOWS.get(value) if isinstance(value, str) else None
    if named is None and isinstance(value, str) and not _DURATION.fullmatch(value):
        raise ConfigError(
            f"per: {value!r} is not a valid window; use 'second', 'minute', 'hour', 'day', "
            "a number of seconds or a string such as '10m'"
        )
    seconds = parse_duration(value, "per") if named is None else named
    low, high = _WINDOW_SECONDS
    whole = math.floor(seconds + 0.5) if math.isfinite(seconds) else 0
    if not low <= whole <= high or abs(whole - seconds) > 1e-9:
        raise ConfigError(f"per: {value!r} must be whole seconds, from 1 second to 1 day")
    return whole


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
