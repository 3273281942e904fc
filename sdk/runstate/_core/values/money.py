"""Exact amounts of money. Inside the SDK, an amount is an integer that counts 10^-12 of a major unit."""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import ROUND_CEILING, Context, Decimal
from typing import Any

from runstate.config.units import Amount, from_minor
from runstate.errors import ConfigError

PLACES = 12

_DECIMAL = re.compile(r"\s*[0-9]+(\.[0-9]+)?([eE]-[0-9]{1,3})?\s*")  # with the exponent of str(0.00004)
_CEILING = Context(prec=1000, rounding=ROUND_CEILING)  # independent of the program's decimal context
_TOO_LARGE = Decimal(10**308)


def parse(amount: Amount, what: str) -> int:
    """Convert major units, rounding up beyond 12 decimal places. what: names the argument in the ConfigError."""
    number = None
    if isinstance(amount, float):
        number = _without_noise(float(amount))
    elif isinstance(amount, str):
        number = Decimal(amount) if _DECIMAL.fullmatch(amount) else None
    elif isinstance(amount, (int, Decimal)) and not isinstance(amount, bool):
        number = Decimal(amount)
    if number is None or not number.is_finite() or not 0 <= number < _TOO_LARGE:
        raise ConfigError(f"{what}: must be an amount of 0 or more, such as 0.004 or '0.004', not {amount!r:.80}")
    return int(number.scaleb(PLACES, _CEILING).to_integral_value(context=_CEILING))


def _without_noise(amount: float) -> Decimal:
    """Drop the error of float arithmetic: digits beyond the 15th significant one or the 14th decimal place."""
    if round(amount, 9) != amount:
        amount = round(float(f"{amount:.15g}"), PLACES + 2) or amount
    return Decimal(repr(amount))


def minor_unit(scale: int) -> int:
    """Return the amount of one minor unit."""
    return int(10 ** (PLACES - scale))


def text(amount: int) -> str:
    """Format an amount in major units, such as "0.0004"."""
    return from_minor(str(amount), PLACES).rstrip("0").rstrip(".")


def required_reserve(requirement: Mapping[str, Any], scale: int) -> int:
    """Return the amount of a budget requirement. The cluster omits `reserve` if `reserveMinor` is exact."""
    if "reserve" in requirement:
        return parse(requirement["reserve"], "reserve")
    return int(requirement["reserveMinor"]) * minor_unit(scale)
