"""The query that reports spending by run, model or tag, from the totals in `spending`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import reduce
from itertools import chain, groupby, takewhile
from typing import Any, Literal, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import query
from runstate_statemachine.primitives.budgets import amounts, spending
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.spending import BY_MODEL, BY_RUN, BY_TAG, NOTHING, Spending, Totals
from runstate_statemachine.primitives.budgets.state import BUDGETS, Budget
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Id, Limit, Name, Request, Response, Text
from runstate_statemachine.store.pagination import decode_cursor, encode_cursor

EXAMINED_MAX = 5_000  # records per page; the page then ends before the next run or model
AFTER_IDS = "~"  # sorts after every ID

Kind: TypeAlias = Literal[
    "RUN", "PURGED_RUNS", "MODEL", "NO_MODEL", "OTHER_MODELS", "TAG", "NO_TAG", "IDLE_TAGS", "UNTRACKED"
]
MODEL_KINDS: dict[str, Kind] = {spending.NO_MODEL: "NO_MODEL", spending.OTHER_MODELS: "OTHER_MODELS"}
TAG_KINDS: dict[str, Kind] = {spending.ALL_VALUES: "NO_TAG", spending.IDLE_VALUES: "IDLE_TAGS"}


class ListSpending(Request, frozen=True):
    """List spending.

    Attributes:
        scope_id: Count only this run and its descendants.
        tag: The name of the tag to group by, with `by=tag`.
        period: Each budget's current period, or all periods.
    """

    budget_id: Id | None = None
    scope_id: Id | None = None
    by: Literal["run", "model", "tag"] = "run"
    period: Literal["current", "all"] = "current"
    limit: Limit = 1_000
    cursor: Text | None = None  # longer than other cursors, because it can contain a path of runs
    tag: Name | None = None


class SpendingRow(Response, frozen=True, kw_only=True):
    """Part of what a budget was charged. `amount` is exact, in major units.

    RUN: the run `scopeId`, with its task groups and anonymous descendants. One with a name, a key or tags has its own
    row until it is purged. `name` and `key` are absent if the run has none. `ancestors` names the runs above it, root
    first.
    PURGED_RUNS: run trees that have been purged.
    MODEL: the model `name`.
    NO_MODEL: charges that named no model.
    OTHER_MODELS: models beyond the first 256 of the budget.
    TAG: the runs whose tag has the value `name`, including purged ones.
    NO_TAG: the runs without the tag.
    IDLE_TAGS: values that were not charged for the space's `resultDays`, nor since the last reset of the budget,
    and those that gave way to keep 100,000 values.
    UNTRACKED: spending of the current period from before feature level 2.

    An amount is negative if it corrects a charge of an earlier period.

    `estimated` is the part of `amount` that is an estimate, if any: charges that a client marked so, and those of
    expired reservations. `priceLists` names the latest four price lists that clients reported, if any.
    """

    budget_id: str
    budget: str
    currency: str
    kind: Kind
    name: str | UnsetType = UNSET
    scope_id: str | UnsetType = UNSET
    key: str | UnsetType = UNSET
    ancestors: list[str] | UnsetType = UNSET
    amount: str
    calls: int
    input_tokens: int
    output_tokens: int
    estimated: str | UnsetType = UNSET
    price_lists: list[str] | UnsetType = UNSET


class SpendingReport(Response, frozen=True):
    spending: list[SpendingRow]
    next_cursor: str | None


@query("spending.list", "GET /spending", errors=(NOT_FOUND,))
def list_all(view: View, request: ListSpending) -> SpendingReport:
    """List the money, calls and tokens that budgets were charged, by run, model or tag.

    Charges are tracked from feature level 2. Rows are ordered by budget, then by run, newest first, or by name.
    Without `scopeId`, a budget's rows for the current period add up to its `spent`.

    With `scopeId` and `by=model`, a page sums up to `limit` runs, so add up the rows of all pages. Fails with
    VALIDATION_FAILED if the run has no totals of its own; `details.scopeId` is then the run that its charges count for.
    """
    if (request.by == "tag") != (request.tag is not None):
        raise ApiError(VALIDATION_FAILED, "tag: give it together with by=tag, as in by=tag&tag=customer")
    if request.tag is not None and request.scope_id is not None:
        raise ApiError(VALIDATION_FAILED, "scopeId: spending by tag is kept for the whole space; omit the run")
    prefix = _prefix(view, request.scope_id)
    rows: list[SpendingRow] = []
    by_model: dict[tuple[str, str], Totals] = {}
    cursor, listed, examined = None, 0, 0
    for budget, position, records in _walk(view, request, prefix):
        if listed == request.limit or examined >= EXAMINED_MAX:
            cursor = encode_cursor((budget.id,) if position is None else (budget.id, position))
            break
        examined += len(records) or 1
        if position is None:
            if not prefix and (untracked := budgets.spent(view, budget) - _sum(view, budget, records).amount):
                rows.append(_row(budget, "UNTRACKED", spending.totals(untracked, 0, 0, 0)))
                listed += 1
        elif request.tag is not None:
            row = _tag_row(view, budget, position, records, request.period)
            rows += row
            listed += len(row)
        elif prefix and request.by == "model":
            for one in records:
                key = budget.id, one.model
                by_model[key] = by_model.get(key, NOTHING).plus(_sum(view, budget, [one], request.period))
            listed += 1
        elif (totals := _sum(view, budget, records, request.period)) != NOTHING:
            by_run = request.by == "run"
            rows.append(_run_row(view, budget, records[0], totals) if by_run else _model_row(budget, position, totals))
            listed += 1
    for (budget_id, model), totals in sorted(by_model.items()):
        if totals != NOTHING:
            rows.append(_model_row(view.rows(BUDGETS)[budget_id], model, totals))
    return SpendingReport(rows, cursor)


def _prefix(view: View, scope_id: str | None) -> str:
    """Return the path that all records of a run's subtree start with, or "" for the whole space."""
    if scope_id is None:
        return ""
    run = runs.find(view, scope_id)
    counted = spending.counted_in(view, run)
    if counted.id != run.id:
        raise ApiError(
            VALIDATION_FAILED,
            f"scopeId: run {run.id} has no name, so its charges count for run {counted.name or counted.id!r}; ask for "
            "that run, or name child runs to see their spending separately",
            scopeId=counted.id,
        )
    return spending.path(view, run)


def _walk(view: View, request: ListSpending, prefix: str) -> Iterator[tuple[Budget, str | None, list[Spending]]]:
    """Yield (budget, position, records) from the cursor on.

    Each budget starts with the position None and, for the whole space, all its totals by model. The records of one run,
    model or tag value follow at each further position.
    """
    first_id, start = _position(request.cursor)
    rows = view.rows(BUDGETS)
    found: Iterable[Budget]
    if request.budget_id is not None:
        found = [budgets.find(view, request.budget_id)]
    else:
        first = rows.get(first_id)
        later = rows.ordered(budgets.IN_SPACE, view.space, after=first_id)
        found = later if first is None or first.space != view.space else chain([first], later)
    for budget in found:
        resume = start if budget.id == first_id else None
        models = [] if prefix else list(view.rows(BY_MODEL).ordered(spending.MODELS, budget.id))
        if resume is None:
            yield budget, None, models
        if request.tag is not None:
            yield from ((budget, *one) for one in _values(view, budget, request.tag, resume or spending.ALL_VALUES))
            continue
        if request.by == "model" and not prefix:
            yield from ((budget, one.model, [one]) for one in models if one.model >= (resume or ""))
            continue
        before = prefix + AFTER_IDS if resume is None else resume + "\x00"
        newest = view.rows(BY_RUN).backwards(spending.IN_BUDGET, budget.id, (before,))
        for path, records in groupby(takewhile(lambda one: one.path.startswith(prefix), newest), lambda one: one.path):
            yield budget, path, list(records)


def _values(view: View, budget: Budget, tag: str, start: str) -> Iterator[tuple[str, list[Spending]]]:
    """Yield the values of a tag from `start` on, with their records. ALL_VALUES is yielded even if it has none."""
    rows = view.rows(BY_TAG)
    first = rows.get((budget.id, tag, start))
    yield start, [] if first is None else [first]
    later = rows.ordered(spending.IN_BUDGET, budget.id, after=(tag, start))
    yield from ((one.model, [one]) for one in takewhile(lambda one: one.path == tag, later))


def _position(cursor: str | None) -> tuple[str | None, str | None]:
    """Return the budget ID and the position at which a page starts. Raises VALIDATION_FAILED."""
    match decode_cursor(cursor):
        case None:
            return None, None
        case (str(budget_id),):
            return budget_id, None
        case (str(budget_id), str(position)):
            return budget_id, position
    raise ApiError(VALIDATION_FAILED, "cursor: invalid; use nextCursor from the previous page of this list")


def _sum(view: View, budget: Budget, records: list[Spending], period: str = "current") -> Totals:
    parts = (one.overall if period == "all" else spending.in_period(view, budget, one) for one in records)
    return reduce(Totals.plus, parts, NOTHING)


def _run_row(view: View, budget: Budget, record: Spending, totals: Totals) -> SpendingRow:
    if record.scope_id == spending.PURGED:
        return _row(budget, "PURGED_RUNS", totals)
    *above, run = (view.rows(runs.RUNS)[scope_id] for scope_id in record.path.split("/")[:-1])
    ancestors = [one.name or one.id for one in above]
    return _row(budget, "RUN", totals, name=run.name or UNSET, scope_id=run.id, key=run.key, ancestors=ancestors)


def _tag_row(view: View, budget: Budget, value: str, records: list[Spending], period: str) -> list[SpendingRow]:
    """Return the row of a tag's value, unless it is empty. That of ALL_VALUES shows the rest of the budget."""
    totals = _sum(view, budget, records, period)
    if value == spending.ALL_VALUES:
        everything = _sum(view, budget, list(view.rows(BY_MODEL).ordered(spending.MODELS, budget.id)), period)
        totals = everything.plus(
            spending.totals(
                -totals.amount, -totals.calls, -totals.input_tokens, -totals.output_tokens, -totals.estimated
            )
        )
    if totals == NOTHING:
        return []
    kind = TAG_KINDS.get(value)
    return [_row(budget, "TAG", totals, name=value) if kind is None else _row(budget, kind, totals)]


def _model_row(budget: Budget, model: str, totals: Totals) -> SpendingRow:
    kind = MODEL_KINDS.get(model)
    return _row(budget, "MODEL", totals, name=model) if kind is None else _row(budget, kind, totals)


def _row(budget: Budget, kind: Kind, totals: Totals, **subject: Any) -> SpendingRow:
    return SpendingRow(
        budget_id=budget.id,
        budget=budget.name,
        currency=budget.currency,
        kind=kind,
        amount=_signed(totals.amount, budget),
        calls=totals.calls,
        input_tokens=totals.input_tokens,
        output_tokens=totals.output_tokens,
        estimated=_signed(totals.estimated, budget) if totals.estimated else UNSET,
        price_lists=list(totals.price_lists or ()) or UNSET,
        **subject,
    )


def _signed(amount: int, budget: Budget) -> str:
    return "-" * (amount < 0) + amounts.text(abs(amount), budget.scale)
