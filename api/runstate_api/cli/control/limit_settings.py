"""The three kinds of limit, and the conversion of `runstate limits set` flags to their API fields."""

import argparse
import re
from fractions import Fraction

import msgspec

from runstate_api.cli.core.durations import whole_seconds
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.observe.listing import Row, positive_integer
from runstate_api.cli.observe.top import money

WINDOWS = {1: "second", 60: "minute", 3_600: "hour", 86_400: "day"}
NEW_BUDGET = {"currency": "USD", "scale": 2}  # the SDK's defaults
COUNT_MAX = 2**53 - 1
MINOR_MAX = 2**63 - 1

# Leading zeros are rejected because a shell expands an unquoted $100 to 00.
_AMOUNT = re.compile(r"\$?(?:0|[1-9][0-9]{0,29})(?:\.[0-9]{1,30})?")


class Kind(msgspec.Struct, frozen=True):
    """A kind of limit.

    Attributes:
        name: The SDK function that declares it, and the value of `--kind`.
        plural: The API's collection.
        flags: The flags that set it.
    """

    name: str
    plural: str
    flags: tuple[str, ...]


LIMIT = Kind("limit", "allowances", ("max", "per"))
SLOTS = Kind("slots", "permits", ("max",))
BUDGET = Kind("budget", "budgets", ("limit",))
KINDS = {kind.name: kind for kind in (LIMIT, SLOTS, BUDGET)}
SYNONYMS = {"quota": LIMIT.name, "pool": SLOTS.name}  # the names that `top` and `waits` show


def count(text: str) -> int:
    """An argparse `type` for `--max`."""
    if (value := positive_integer(text)) > COUNT_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} must be at most {COUNT_MAX}")
    return value


def window(text: str) -> int:
    """An argparse `type` for the window of a rate limit."""
    seconds = whole_seconds(text)
    if not 1 <= seconds <= max(WINDOWS):
        raise argparse.ArgumentTypeError(f"{text!r} must be from 1 second to 1 day; scale --max to such a window")
    return seconds


def amount(text: str) -> str:
    """An argparse `type` for a positive amount of money in major units."""
    text = text.strip()
    if not _AMOUNT.fullmatch(text) or not Fraction(text.removeprefix("$")):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a positive amount; write it as 50 or 1250.75, without separators. A shell replaces an "
            "unquoted $, so leave it out"
        )
    return text


def describe(kind: Kind, row: Row) -> str:
    """Format a limit's setting, such as `60 per minute`, `4 at once` or `50.00 USD`."""
    if kind is LIMIT:
        seconds = row["windowSeconds"]
        size = max(size for size in WINDOWS if seconds % size == 0)
        return f"{row['unitsLimit']} per " + (WINDOWS.get(seconds) or f"{seconds // size} {WINDOWS[size]}s")
    if kind is SLOTS:
        return f"{row['unitsTotal']} at once"
    period = "" if row["resetEvery"] == "NEVER" else f" per {row['resetEvery'].lower()}"
    return f"{money(row['limitMinor'], row)} {row['currency']}{period}"


def request_fields(kind: Kind, arguments: argparse.Namespace, current: Row | None) -> Row:
    """Return the API fields for the flags. `current` is the existing limit, if any. Raises CommandError."""
    if kind is BUDGET:
        fields = {"limitMinor": str(_budget_limit(arguments.limit, current))}
        return fields if current else fields | NEW_BUDGET
    if kind is SLOTS:
        return {"units": arguments.max}
    rate = {"unitsLimit": arguments.max, "windowSeconds": arguments.per}
    return {name: value for name, value in rate.items() if value is not None}


def _budget_limit(text: str, current: Row | None) -> int:
    """Convert `--limit` to minor units. The checks repeat the server's, whose errors are in minor units."""
    budget = current or NEW_BUDGET
    currency, scale = str(budget["currency"]), int(str(budget["scale"]))
    if text.startswith("$") and currency != "USD":
        raise CommandError(f"--limit {text}: the budget is in {currency}; leave out the $", EXIT_USAGE)
    minor = Fraction(text.removeprefix("$")) * 10**scale
    if minor.denominator != 1:
        raise CommandError(f"--limit {text}: the budget's limit has at most {scale} decimal places", EXIT_USAGE)
    if minor > MINOR_MAX:
        raise CommandError(f"--limit {text}: must be at most {money(str(MINOR_MAX), budget)}", EXIT_USAGE)
    if current and minor < int(current["limitMinor"]):
        floors = {
            "is already spent or reserved": int(current["limitMinor"]) - int(current["availableMinor"]),
            "is its soft limit": int(current["softLimitMinor"] or 0),
        }
        for cause, floor in floors.items():
            if minor < floor:
                raise CommandError(
                    f"failed to lower budget {current['name']!r} to {text}: {money(str(floor), current)} {currency} "
                    f"{cause}; pass at least that amount"
                )
    return int(minor)
