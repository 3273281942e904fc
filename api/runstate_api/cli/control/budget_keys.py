"""The keys of a split budget, for `runstate limits`: list them, show one, and override one's limit."""

import argparse
from decimal import Decimal
from operator import itemgetter

from runstate_api.cli.client.space_reader import SpaceReader, segment
from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.limits import format_used, is_split
from runstate_api.cli.common.listing import Row, show
from runstate_api.cli.common.run_lookup import choose_run
from runstate_api.cli.control.changes import report
from runstate_api.cli.control.limit_settings import DEFAULT, minor_units
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError


def list_keys(arguments: argparse.Namespace, space: SpaceReader, budget: Row) -> int:
    """Print the budget's largest keys, or the one that the arguments name."""
    _require_split(budget)
    if arguments.at_cap and arguments.key is not None:
        raise CommandError("pass either KEY or --at-cap; the row of one key says if it is at its cap", EXIT_USAGE)
    if arguments.key is None:
        query = {"atCap": "true"} if arguments.at_cap else {"order": "spent"}
        rows = list(space.rows(f"/budgets/{budget['id']}/keys", "keys", arguments.limit + 1, **query))
    else:
        rows = [_fetch_key(space, budget, arguments.key)]
    per_run = budget.get("perRun")
    headings = ["KEY", "RUN", "LIMIT", "USED", "LEFT"] if per_run else ["KEY", "LIMIT", "USED", "LEFT"]
    if any("atCap" in row for row in rows[: arguments.limit]):
        headings.append("AT CAP")
    cells = map(itemgetter(*headings), (_cells(budget, row) for row in rows))
    which, lack = ("first", "is at its cap") if arguments.at_cap else ("largest", "has spending or its own limit")
    empty = f"no key of budget {budget['name']!r} {lack}"
    return show(arguments, rows, headings, cells, cut=("RUN" if per_run else "KEY",), empty=empty, which=which)


def set_key_limit(arguments: argparse.Namespace, space: SpaceWriter, budget: Row) -> int:
    """Give one key its own limit, or remove that."""
    _require_split(budget)
    minor = None if arguments.limit == DEFAULT else str(minor_units("--limit", arguments.limit, budget))
    before = _fetch_key(space, budget, arguments.key)
    after = space.change("POST", f"/budgets/{budget['id']}/key-limit", {"key": before["key"], "limitMinor": minor})
    old, new = _describe(budget, before), _describe(budget, after)
    summary = f"key {after['key']!r} of budget {budget['name']!r} is "
    summary += f"already {new}" if old == new else f"now {new}; it was {old}"
    if not Decimal(after["available"]):
        summary += ". It has nothing left to spend"
    return report(arguments, after, summary)


def _require_split(budget: Row) -> None:
    if not is_split(budget):
        raise CommandError(
            f"budget {budget['name']!r} has no keys, because it was created without --per run or --by; "
            "`runstate limits` shows its one total",
            EXIT_USAGE,
        )


def _cells(budget: Row, row: Row) -> Row:
    amounts = {"LIMIT": _describe(budget, row), "USED": format_used(row), "LEFT": row["available"]}
    return {"KEY": row["key"], "RUN": row.get("name"), **amounts, "AT CAP": "yes" if "atCap" in row else None}


def _fetch_key(space: SpaceReader, budget: Row, text: str) -> Row:
    """Return the row of one key, as the list has it. The key may be unused."""
    key, name = _run_key(space, text) if budget.get("perRun") else (text, text)
    view = space.get(f"/budgets/{budget['id']}", key=key)
    amounts: Row = {
        field: view[field] for field in ("limit", "spent", "reserved", "available", "atCap") if field in view
    }
    return {"key": key, "name": name, **amounts, "overridden": view.get("overridden", False)}


def _run_key(space: SpaceReader, text: str) -> tuple[str, str]:
    """Return the ID of the run that `text` means, and its name as the list of keys has it."""
    run = space.get(f"/scopes/{segment(choose_run(space, text))}")
    return run["id"], run.get("key") or run["name"] or run["id"]


def _describe(budget: Row, row: Row) -> str:
    return f"{row['limit']} {budget['currency']}" + (" (overridden)" if row["overridden"] else "")
