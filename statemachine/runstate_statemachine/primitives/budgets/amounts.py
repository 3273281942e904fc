"""Exact amounts of money, and their forms in records and on the wire.

The state machine computes with integers that count 10^-12 of a budget's minor unit. Every amount whose name does not
end in `_minor` is such an integer. It can exceed 64 bits, so a record stores whole minor units as an integer, and any
other amount as a pair of minor units and fraction. Separate fields would change the bytes of stored records even while
unset: msgspec writes a longer header for a struct that declares more than 15 fields.

On the wire, an exact amount is a decimal string in major units with at most 12 decimal places.
"""

from functools import lru_cache
from typing import Any, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import MINOR_MAX

PLACES = 12
MINOR_UNIT: int = 10**PLACES
AMOUNT_MAX = MINOR_MAX * MINOR_UNIT

Stored: TypeAlias = int | tuple[int, int]


def join(minor: Stored) -> int:
    """Return the amount of whole minor units, or of a record field."""
    return minor * MINOR_UNIT if isinstance(minor, int) else minor[0] * MINOR_UNIT + minor[1]


def split(amount: int) -> Stored:
    """Return the record field for an amount. This is the inverse of `join`."""
    pair = divmod(amount, MINOR_UNIT)
    return pair if pair[1] else pair[0]


def round_up(amount: int) -> int:
    """Round up to minor units."""
    return -(-amount // MINOR_UNIT)


def round_down(amount: int) -> int:
    """Round down to minor units."""
    return amount // MINOR_UNIT


def require_either(field: str, minor: str | UnsetType, decimal: str | UnsetType) -> None:
    """Fail the decoding of a request that has neither form of an amount, as for any missing field."""
    if minor is UNSET and decimal is UNSET:
        raise ValueError(f"Object missing required field `{field}`")


def parse(field: str, decimal: str, scale: int) -> int:
    """Read a request field of type Exact. Raises VALIDATION_FAILED above AMOUNT_MAX."""
    whole, _, places = decimal.partition(".")
    amount = int(whole + places.ljust(scale + PLACES, "0"))
    if amount > AMOUNT_MAX:
        raise ApiError(VALIDATION_FAILED, f"{field}: must be at most {text(AMOUNT_MAX, scale)}")
    return amount


@lru_cache(maxsize=256)  # an operation formats the same amounts for its event and its response
def text(amount: int, scale: int) -> str:
    """Format an amount in major units, with at least `scale` decimal places."""
    whole, rest = divmod(amount, 10 ** (scale + PLACES))
    places = str(rest).zfill(scale + PLACES).rstrip("0").ljust(scale, "0")
    return f"{whole}.{places}" if places else str(whole)


def signed_text(amount: int, scale: int) -> str:
    """Like `text`, for an amount that can be negative."""
    return f"-{text(-amount, scale)}" if amount < 0 else text(amount, scale)


def exact(view: View, scale: int, **named: int) -> dict[str, Any]:
    """Return the exact fields of a response or an event. The replay of feature level 1 returns none."""
    return {name: text(amount, scale) for name, amount in named.items()} if view.feature_level >= 2 else {}


def facts(view: View, scale: int, **named: int) -> dict[str, Any]:
    """Return the `*Minor` and exact fields of an event or an error. Only `available` is rounded down."""
    found = {}
    for name, amount in named.items():
        found[f"{name}Minor"] = str(round_down(amount) if name == "available" else round_up(amount))
    if view.feature_level >= 2:
        for name, amount in named.items():
            found[name] = text(amount, scale)
    return found


def balance(limit: int, spent: int, reserved: int) -> tuple[int, int, int]:
    """Return spent, reserved and available in minor units. They add up to the limit, even in an overdrawn budget."""
    reserved = min(reserved, limit)
    spent_minor = round_up(min(spent, limit - reserved))
    available_minor = round_down(max(limit - spent - reserved, 0))
    return spent_minor, round_down(limit) - spent_minor - available_minor, available_minor
