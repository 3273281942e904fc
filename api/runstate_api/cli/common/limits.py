"""Find a budget, and format the settings and usage of budgets, quotas and pools.

A split budget has a total for each key. Its limit is that of each key, but its spent and reserved amounts are sums over
all keys, so they are never compared.
"""

from decimal import Decimal

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.listing import SHOWN_NAMES_MAX, Row
from runstate_api.cli.core.errors import CommandError
from runstate_statemachine.schema.plurals import pluralize


def find_budget(space: SpaceReader, text: str) -> Row:
    """Return the budget with this name or ID. Raises CommandError."""
    budgets: list[Row] = space.get("/budgets")["budgets"]
    for budget in budgets:
        if text in (budget["id"], budget["name"]):
            return budget
    known = ", ".join(repr(budget["name"]) for budget in budgets[:SHOWN_NAMES_MAX])
    raise CommandError(
        f"budget {text!r} not found; " + (f"budgets include: {known}" if budgets else "this space has no budgets")
    )


def is_split(budget: Row) -> bool:
    """Return whether the budget has a total for each run or for each value of a tag."""
    return bool(budget.get("perRun") or budget.get("byTag"))


def budget_name(budget: Row) -> str:
    """Return a budget's name, with the number of its keys and of those at their cap, if it has any."""
    keys, at_cap = budget.get("keys", 0), f", {budget['keysAtCap']} at cap" if "keysAtCap" in budget else ""
    return str(budget["name"]) + (f" ({pluralize(keys, 'key')}{at_cap})" if keys else "")


def describe_budget(budget: Row) -> str:
    """Format a budget's settings, such as `100.00 USD per month by customer, warns at 80.00`."""
    text = f"{money(budget['limitMinor'], budget)} {budget['currency']}"
    if budget.get("perRun"):
        text += " per run"
    if budget["resetEvery"] != "NEVER":
        text += f" per {budget['resetEvery'].lower()}"
    if budget.get("byTag"):
        text += f" by {budget['byTag']}"
    if budget["softLimitMinor"]:
        text += f", warns at {money(budget['softLimitMinor'], budget)}"
    return text


def budget_amounts(budget: Row) -> list[str]:
    """Return a budget's spent, reserved and available amounts in major units."""
    return [budget.get(field) or money(budget[f"{field}Minor"], budget) for field in ("spent", "reserved", "available")]


def format_used(row: Row) -> str:
    """Format what a budget or one of its keys has spent, and what it has reserved, if anything."""
    spent, reserved, _ = budget_amounts(row)
    return f"{spent} + {reserved} reserved" if Decimal(reserved) else spent


def money(minor: str, budget: Row) -> str:
    """Format minor units in major units."""
    return f"{Decimal(minor).scaleb(-budget['scale']):f}"


def name_with_keys(row: Row) -> str:
    """Return the name of a limit, with the number of its keys if it has any. Their use is not in the row."""
    keys = row.get("keys", 0)
    return str(row["name"]) + (f" (+{pluralize(keys, 'key')})" if keys else "")


def is_idle_cooldown(row: Row) -> bool:
    """Return whether a row is the quota that only carries a meter's pauses after a 429, and has none now."""
    is_cooldown = row["name"].endswith(":cooldown") and row.get("unitsLimit") == 1_000_000
    return is_cooldown and not (row["cooldownUntil"] or row["waiting"])


def quota_debt(quota: Row) -> str:
    """Describe a quota's usage above its limit, or return "" if there is none."""
    debt = quota["consumed"] - quota["unitsLimit"]
    return f"debt of {debt}" if debt > 0 else ""
