"""`runstate spending`: list what budgets were charged, by run, model or tag."""

import argparse
from collections.abc import Iterator
from decimal import Decimal
from itertools import groupby
from operator import itemgetter

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.limits import find_budget
from runstate_api.cli.common.listing import Row, add_list_options, add_run_option, notify, show
from runstate_api.cli.common.run_lookup import find_run
from runstate_api.cli.common.spending_report import COUNTS, add, price_lists, read_report
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.types import Commands

LABELS = {
    "PURGED_RUNS": "(purged runs)",
    "NO_MODEL": "(no model)",
    "OTHER_MODELS": "(other models)",
    "NO_TAG": "(no tag)",
    "IDLE_TAGS": "(idle values)",
    "UNTRACKED": "(not itemized)",
}


def register(commands: Commands) -> None:
    spending = commands.add_parser(
        "spending",
        help="list spending by run, model or tag",
        description="List the money, calls and tokens that each budget was charged, largest amount first. A run's row "
        "includes its groups and unnamed child runs. A child run with a name, a key or tags has its own row. "
        "Spending by tag covers the whole space and includes purged runs. "
        "ESTIMATED is the part of an amount that may differ from the provider's bill. One call can be charged to "
        "several budgets, so do not add up their totals.",
    )
    spending.add_argument(
        "--by",
        type=_grouping,
        default="run",
        metavar="{run,model,tag:NAME}",
        help="what a row is; tag:customer gives a row for each value of the tag `customer` (default: %(default)s)",
    )
    spending.add_argument("--budget", metavar="BUDGET", help="show only this budget (name or ID)")
    add_run_option(spending, "count only this run and its descendants")
    spending.add_argument(
        "--period",
        type=str.lower,
        choices=("current", "previous", "all"),
        help="for budgets that reset, count the current period, the one before it, or all periods "
        "(default: current, or all with --run)",
    )
    add_list_options(spending, _run, "rows", limit=None)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    by, tag = arguments.by
    if tag is not None and arguments.of_run is not None:
        raise CommandError("spending by tag is kept only for the whole space; omit --run", EXIT_USAGE)
    period = arguments.period or ("current" if arguments.of_run is None else "all")
    budget_id = None if arguments.budget is None else find_budget(space, arguments.budget)["id"]
    filters = {"budgetId": budget_id, "scopeId": find_run(space, arguments.of_run)}
    found, periods = read_report(space, by=by, tag=tag, period=period, **filters)
    for row in found:
        if (dates := periods.get(row["budgetId"], {})).get("end"):
            row |= {"periodStart": dates["start"], "periodEnd": dates["end"]}
    found.sort(key=lambda row: (row["budget"], Decimal(row["amount"]).copy_negate(), -row["calls"]))
    subject = (tag or by).upper()
    headings, columns = zip(*_columns(found, arguments.limit, subject, by_run=by == "run"), strict=True)
    advice = " in the current period; use --period all for earlier ones" if period == "current" else ""
    cut = ("BUDGET", subject, "KEY", "PRICE LISTS")
    status = show(arguments, found, headings, zip(*columns, strict=True), cut=cut, empty=f"no spending found{advice}")
    if not arguments.json or period == "previous":
        _notify_totals(found, periods, with_empty=period == "previous")
    for one in periods.values():
        if "incomplete" in one:
            notify(f"warning: {one['incomplete']}")
    return status


def _columns(found: list[Row], limit: int | None, subject: str, *, by_run: bool) -> Iterator[tuple[str, list[object]]]:
    """Yield the heading and the cells of each column that the first `limit` rows need."""
    rows = found[:limit]
    yield "BUDGET", [row["budget"] for row in rows]
    yield subject, [_subject(row) for row in rows]
    if any("key" in row for row in rows):
        yield "KEY", [row.get("key") for row in rows]
    yield "SPENT", [f"{row['amount']} {row['currency']}" for row in rows]
    for heading, name in zip(("CALLS", "INPUT TOKENS", "OUTPUT TOKENS"), COUNTS, strict=True):
        yield heading, [row[name] or None for row in rows]
    if by_run:
        yield "ID", [row.get("scopeId") for row in rows]
    if any("estimated" in row for row in rows):
        yield "ESTIMATED", [f"{row['estimated']} {row['currency']}" if "estimated" in row else None for row in rows]
    if len(price_lists(found)) > 1:
        yield "PRICE LISTS", [", ".join(price_lists([row])) or None for row in rows]


def _notify_totals(rows: list[Row], periods: dict[str, Row], *, with_empty: bool) -> None:
    by_budget = {id_: list(of_budget) for id_, of_budget in groupby(rows, itemgetter("budgetId"))}
    if with_empty:
        by_budget |= {id_: [] for id_, period in periods.items() if period["end"] and id_ not in by_budget}
    for id_, of_budget in by_budget.items():
        notify(_total(of_budget, periods.get(id_, {})))


def _total(rows: list[Row], period: Row) -> str:
    """Format the total of one budget's rows, with its period, its estimated part and its price lists."""
    budget, currency = itemgetter("budget", "currency")(period or rows[0])
    dates = f" from {period['start'] or 'an unknown time'} to {period['end']}" if period.get("end") else ""
    text = f"total of budget {budget!r}{dates}: {add(row['amount'] for row in rows)} {currency}"
    if Decimal(estimated := add(row.get("estimated", "0") for row in rows)):
        text += f", of which {estimated} {currency} is estimated"
    if names := price_lists(rows):
        text += f"; priced with {', '.join(names)}"
    return text


def _grouping(text: str) -> tuple[str, str | None]:
    """An argparse `type` that returns the API's `by` and `tag`."""
    by, colon, tag = text.partition(":")
    if (by.lower() in ("run", "model") and not colon) or (by.lower() == "tag" and tag):
        return by.lower(), tag or None
    raise argparse.ArgumentTypeError(f"{text!r} is not run, model or tag:NAME, such as tag:customer")


def _subject(row: Row) -> str:
    return LABELS.get(row["kind"]) or " / ".join([*row.get("ancestors", ()), row.get("name", "(unnamed)")])
