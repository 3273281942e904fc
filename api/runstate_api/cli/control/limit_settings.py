"""The three kinds of limit, and the conversion of `runstate limits set` flags to their API fields."""

import argparse
import re
from collections.abc import Sequence
from fractions import Fraction

import msgspec

from runstate_api.cli.common.limits import describe_budget, is_split, money
from runstate_api.cli.common.listing import Row, positive_integer
from runstate_api.cli.core.durations import whole_seconds
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError

WINDOWS = {1: "second", 60: "minute", 3_600: "hour", 86_400: "day"}
PERIODS = ("day", "week", "month", "never", "run")  # of a budget
DEFAULT = "default"  # the --limit that removes a key's own limit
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
        flags: The flags that set it, as argparse names their values.
        required: Those of the flags that creating it requires.
    """

    name: str
    plural: str
    flags: tuple[str, ...]
    required: tuple[str, ...]


LIMIT = Kind("limit", "allowances", ("max", "per"), ("max", "per"))
SLOTS = Kind("slots", "permits", ("max",), ("max",))
BUDGET = Kind("budget", "budgets", ("limit", "per", "warn_at", "by", "key"), ("limit",))
KINDS = {kind.name: kind for kind in (LIMIT, SLOTS, BUDGET)}
SYNONYMS = {"quota": LIMIT.name, "pool": SLOTS.name}  # the names that `top` and `waits` show


def count(text: str) -> int:
    """An argparse `type` for `--max`."""
    if (value := positive_integer(text)) > COUNT_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} must be at most {COUNT_MAX}")
    return value


def window_or_period(text: str) -> int | str:
    """An argparse `type` for `--per`: one of PERIODS, or the seconds in the window of a rate limit."""
    if (word := text.strip().lower()) in PERIODS:
        return word
    periods = f"A budget takes {', '.join(PERIODS[:-1])} or {PERIODS[-1]}"
    try:
        seconds = whole_seconds(text)
    except argparse.ArgumentTypeError as error:
        raise argparse.ArgumentTypeError(f"{str(error).rstrip('.')}. {periods}") from None
    if not 1 <= seconds <= max(WINDOWS):
        raise argparse.ArgumentTypeError(
            f"{text!r} must be from 1 second to 1 day; scale --max to such a window. {periods}"
        )
    return seconds


def amount(text: str) -> str:
    """An argparse `type` for an amount of money in major units."""
    text = text.strip()
    if not _AMOUNT.fullmatch(text):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not an amount; write it as 50 or 1250.75, without separators. A shell replaces an "
            "unquoted $, so leave it out"
        )
    return text


def amount_or_default(text: str) -> str:
    """An argparse `type` for `--limit`."""
    return DEFAULT if text.strip().lower() == DEFAULT else amount(text)


def nonempty(text: str) -> str:
    """An argparse `type` for a tag or a key. An unset shell variable must not select the whole budget."""
    if not text:
        raise argparse.ArgumentTypeError("'' must not be empty")
    return text


def given_flags(arguments: argparse.Namespace) -> set[str]:
    """Return the flags of any kind that have a value."""
    return {flag for kind in KINDS.values() for flag in kind.flags if getattr(arguments, flag) is not None}


def format_flags(names: Sequence[str]) -> str:
    """Format flags as `--limit, --per and --warn-at`."""
    *first, last = (f"--{name.replace('_', '-')}" for name in names)
    return f"{', '.join(first)} and {last}" if first else last


def mismatch(kind: Kind, arguments: argparse.Namespace) -> str:
    """Return why the flags do not apply to this kind, to follow a limit's name, or "" if they do."""
    if not given_flags(arguments) <= set(kind.flags):
        return f"takes only {format_flags(kind.flags)}"
    if kind is LIMIT and arguments.per in PERIODS and arguments.per != "day":
        return f"takes a window from 1 second to 1 day, not --per {arguments.per}; scale --max to such a window"
    if kind is BUDGET and isinstance(arguments.per, int):
        return f"takes --per {', '.join(PERIODS[:-1])} or {PERIODS[-1]}, not a duration"
    return ""


def describe(kind: Kind, row: Row) -> str:
    """Format a limit's setting, such as `60 per minute`, `4 at once` or `50.00 USD`."""
    if kind is LIMIT:
        seconds = row["windowSeconds"]
        size = max(size for size in WINDOWS if seconds % size == 0)
        return f"{row['unitsLimit']} per " + (WINDOWS.get(seconds) or f"{seconds // size} {WINDOWS[size]}s")
    if kind is SLOTS:
        return f"{row['unitsTotal']} at once"
    return describe_budget(row)


def request_fields(kind: Kind, arguments: argparse.Namespace, current: Row | None) -> Row:
    """Return the API fields for the flags. `current` is the existing limit, if any. Raises CommandError."""
    if kind is BUDGET:
        return _budget_fields(arguments, current)
    if kind is SLOTS:
        return {"units": arguments.max}
    rate = {"unitsLimit": arguments.max, "windowSeconds": max(WINDOWS) if arguments.per == "day" else arguments.per}
    return {name: value for name, value in rate.items() if value is not None}


def minor_units(flag: str, text: str, budget: Row) -> int:
    """Convert a flag's amount to the budget's minor units. Raises CommandError."""
    currency, scale = budget["currency"], budget["scale"]
    if text.startswith("$") and currency != "USD":
        raise CommandError(f"{flag} {text}: the budget is in {currency}; leave out the $", EXIT_USAGE)
    minor = Fraction(text.removeprefix("$")) * 10**scale
    if minor.denominator != 1:
        problem = (
            f"the budget's limit has at most {scale} decimal places; round it, or use a budget with a larger scale"
        )
        raise CommandError(f"{flag} {text}: {problem}", EXIT_USAGE)
    if minor > MINOR_MAX:
        raise CommandError(f"{flag} {text}: must be at most {money(str(MINOR_MAX), budget)}", EXIT_USAGE)
    return int(minor)


def _budget_fields(arguments: argparse.Namespace, current: Row | None) -> Row:
    """Return a budget's fields. The checks repeat the server's, whose errors name API fields and minor units."""
    budget: Row = current or NEW_BUDGET
    fields: Row = {} if current else dict(NEW_BUDGET)
    if arguments.per == "run" and arguments.by is not None:
        raise CommandError("a budget is split either by run or by tag; omit --per run or --by", EXIT_USAGE)
    if current:
        _require_same_split(arguments, current)
    elif arguments.per == "run":
        fields["perRun"] = True
    elif arguments.by is not None:
        fields["byTag"] = arguments.by
    if arguments.per not in (None, "run"):
        fields["resetEvery"] = arguments.per.upper()
    if arguments.limit is not None:
        fields["limitMinor"] = str(_budget_limit(arguments.limit, current))
    if arguments.warn_at is not None:
        fields["softLimitMinor"] = str(minor_units("--warn-at", arguments.warn_at, budget))
    limit, soft = ((budget | fields).get(name) or "0" for name in ("limitMinor", "softLimitMinor"))
    if int(soft) > int(limit):
        raise CommandError(
            f"the warning level, {money(soft, budget)} {budget['currency']}, would be above the limit, "
            f"{money(limit, budget)}; pass a lower --warn-at or a higher --limit"
        )
    return fields


def _require_same_split(arguments: argparse.Namespace, budget: Row) -> None:
    if budget.get("perRun") and arguments.per not in (None, "run", "never"):
        flag = f"--per {arguments.per}"
    elif arguments.per == "run" and not budget.get("perRun"):
        flag = "--per run"
    elif arguments.by not in (None, budget.get("byTag")):
        flag = f"--by {arguments.by}"
    else:
        return
    raise CommandError(
        f"failed to set {flag}: budget {budget['name']!r} is {describe_budget(budget)}, and how a budget is split "
        "cannot change. Create one with another name, or delete this one first with `runstate limits delete`"
    )


def _budget_limit(text: str, current: Row | None) -> int:
    """Convert the `--limit` of a whole budget to minor units."""
    if text == DEFAULT:
        raise CommandError(f"--limit {DEFAULT} removes the limit of one key; pass --key, or an amount", EXIT_USAGE)
    minor = minor_units("--limit", text, current or NEW_BUDGET)
    if not minor:
        raise CommandError(
            f"--limit {text} is not a positive amount. A shell replaces an unquoted $, so leave it out", EXIT_USAGE
        )
    if current and not is_split(current):
        floor = int(current["limitMinor"]) - int(current["availableMinor"])
        if minor < floor:
            raise CommandError(
                f"failed to lower budget {current['name']!r} to {text}: {money(str(floor), current)} "
                f"{current['currency']} is already spent or reserved; pass at least that amount"
            )
    return minor
