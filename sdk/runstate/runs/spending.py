"""Read all pages of a budget's spending as one report."""

from __future__ import annotations

from decimal import Context, Decimal
from functools import reduce
from typing import Any

from runstate._core.identity.keys import check_name
from runstate._core.resources.lookup import put_by_name
from runstate._core.runtime import reporting
from runstate._core.session.session import Space
from runstate.errors import ConfigError, ConflictError, NotFoundError
from runstate.runs.purges import is_missing_run

PAGE_ROWS = 1000
READS_MAX = 3

_EXACT = Context(prec=60)  # independent of the program's decimal context

_declared: set[str] = set()  # the budgets that this process creates at their first use


def note_declared(name: str) -> None:
    """Record that a meter or a `budget` verb has the settings with which to create this budget."""
    _declared.add(name)


async def read_run_total(space: Space, name: str, run_id: str) -> Decimal:
    """Return what a run and its descendants were charged in all periods. A declared budget need not exist yet."""
    try:
        report = await read_report(space, name, "model", "all", run_id)
    except NotFoundError as error:
        if name not in _declared or is_missing_run(error, run_id):
            raise
        return Decimal(0)
    return Decimal(report["total"])


async def read_report(space: Space, name: str, by: str, period: str, run_id: str | None) -> dict[str, Any]:
    """Return the budget's period with its `rows`. Start again if the pages do not fit together."""
    query = _query(by, period) | {"scopeId": run_id}
    check_name(name, "budget")
    budget = await put_by_name(space, "budgets", name, {})
    for _ in range(READS_MAX):
        rows, periods = await read_pages(space, query | {"budgetId": budget["id"]})
        total = reduce(_EXACT.add, (Decimal(row["amount"]) for row in rows), Decimal(0))
        same_period = all(one["start"] == periods[0]["start"] for one in periods)
        if same_period and (period != "previous" or total == Decimal(periods[0].get("total", total))):
            break
    else:
        raise ConflictError(
            f"failed to read a consistent report of budget {name!r} in {READS_MAX} attempts, because runs were purged "
            "or a period ended between its pages; try again, or group by model or tag, which purges do not change"
        )
    report = periods[-1]
    if "total" not in report or total != Decimal(report["total"]):  # for a run, or charges arrived between the pages
        report["total"] = f"{total:f}"
    if "incomplete" in report:
        reporting.report(report["incomplete"])
    return report | {"rows": rows}


def _query(by: str, period: str) -> dict[str, Any]:
    kind, _, tag = by.partition(":") if isinstance(by, str) else ("", "", "")
    if by not in ("run", "model") and not (kind == "tag" and tag):
        raise ConfigError(f"by: must be 'run', 'model' or 'tag:NAME', such as 'tag:customer', not {by!r:.80}")
    if period not in ("current", "previous", "all"):
        raise ConfigError(f"period: must be 'current', 'previous' or 'all', not {period!r:.80}")
    return {"by": kind, "tag": tag or None, "period": period, "limit": PAGE_ROWS}


async def read_pages(space: Space, query: dict[str, Any]) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Return the rows and the periods of all pages of `GET /spending`."""
    rows, periods, cursor = [], [], None
    while True:
        page = (await space.request("GET", "/spending", query=query | {"cursor": cursor})).body
        rows += page["spending"]
        periods += page["periods"]
        if (cursor := page["nextCursor"]) is None:
            return rows, periods
