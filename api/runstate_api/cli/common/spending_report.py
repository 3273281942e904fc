"""Read all pages of `GET /spending` as one report."""

from collections import defaultdict
from collections.abc import Iterable
from decimal import Context, Decimal

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.listing import Row
from runstate_api.cli.core.errors import CommandError

COUNTS = ("calls", "inputTokens", "outputTokens")
READS_MAX = 3
EXACT = Context(prec=60)  # amounts have more digits than the default context keeps


def read_report(space: SpaceReader, **query: object) -> tuple[list[Row], dict[str, Row]]:
    """Return the rows, and the period of each budget by its ID. Start again if the pages do not fit together."""
    for _ in range(READS_MAX):
        pages = list(space.pages("/spending", **query))
        rows = _merge(row for page in pages for row in page["spending"])
        listed = [period for page in pages for period in page["periods"]]
        periods = {period["budgetId"]: period for period in listed}
        same_periods = all(period["start"] == periods[period["budgetId"]]["start"] for period in listed)
        if same_periods and (query["period"] != "previous" or _adds_up(rows, periods)):
            return rows, periods
    raise CommandError(
        f"failed to read a consistent report in {READS_MAX} attempts, because runs were purged or a period ended "
        "between its pages; try again, or use --by model or --by tag:NAME, which purges do not change"
    )


def add(amounts: Iterable[str]) -> str:
    """Add amounts exactly."""
    total = Decimal(0)
    for amount in amounts:
        total = EXACT.add(total, Decimal(amount))
    return f"{total:f}"


def price_lists(rows: Iterable[Row]) -> list[str]:
    """Return the sorted price lists of some rows."""
    return sorted({name for row in rows for name in row.get("priceLists", ())})


def _adds_up(rows: list[Row], periods: dict[str, Row]) -> bool:
    amounts = defaultdict[str, list[str]](list)
    for row in rows:
        amounts[row["budgetId"]].append(row["amount"])
    return all(Decimal(add(amounts[id_])) == Decimal(one["total"]) for id_, one in periods.items() if "total" in one)


def _merge(rows: Iterable[Row]) -> list[Row]:
    """Add up the rows of a model that appears on several pages."""
    merged: dict[tuple[object, ...], Row] = {}
    for row in rows:
        first = merged.setdefault((row["budgetId"], row["kind"], row.get("scopeId"), row.get("name")), row)
        if first is not row:
            first["amount"] = add((first["amount"], row["amount"]))
            first.update({name: first[name] + row[name] for name in COUNTS})
            if Decimal(estimated := add((first.pop("estimated", "0"), row.get("estimated", "0")))):
                first["estimated"] = estimated
            if "priceLists" in row:
                first["priceLists"] = price_lists((first, row))
    return list(merged.values())
