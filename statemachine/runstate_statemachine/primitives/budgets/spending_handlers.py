"""The query that reports spending by run, model or tag, from the totals in `spending`."""

from collections.abc import Iterable, Iterator
from functools import reduce
from itertools import chain, groupby, takewhile
from typing import Any, Literal, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import query
from runstate_statemachine.primitives.budgets import amounts, spending, spending_periods
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.spending import BY_MODEL, BY_RUN, BY_TAG, NOTHING, Spending, Totals
from runstate_statemachine.primitives.budgets.state import BUDGETS, Budget
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, VALIDATION_FAILED, ApiError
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
        period: Each budget's current period, the one before it, or all periods.
    """

    budget_id: Id | None = None
    scope_id: Id | None = None
    by: Literal["run", "model", "tag"] = "run"
    period: Literal["current", "previous", "all"] = "current"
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
    IDLE_TAGS: values that were not charged for the space's `resultDays`, nor in the current or previous period of a
    budget that resets, and those that gave way to keep 100,000 values.
    UNTRACKED: spending of the period that an old release did not itemize.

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


class SpendingPeriod(Response, frozen=True, kw_only=True):
    """The period that a budget's rows cover, from `start` until just before `end`.

    `start` is null if it is unknown, because an old release did not record when `resetEvery` was changed. `end` is null
    if the budget never resets. Both are null with `period=all`, and if the budget has no previous period.

    `total` is the sum of the budget's rows on all pages. It is absent with `scopeId`.

    `incomplete` explains why the report lacks values of the tag, or the whole period, if it does.
    """

    budget_id: str
    budget: str
    currency: str
    start: str | None
    end: str | None
    total: str | UnsetType = UNSET
    incomplete: str | UnsetType = UNSET


class SpendingReport(Response, frozen=True):
    """A page of rows, with the period of each budget that the page covers."""

    spending: list[SpendingRow]
    next_cursor: str | None
    periods: list[SpendingPeriod]


@query("spending.list", "GET /spending", errors=(NOT_FOUND, CONFLICT))
def list_all(view: View, request: ListSpending) -> SpendingReport:
    """List the money, calls and tokens that budgets were charged, by run, model or tag.

    Rows are ordered by budget, then by run, newest first, or by name. Without `scopeId`, a budget's rows add up to its
    `spent`, or for the previous period, to that of `budget.reset`.

    Each page is read at its own time. Start again if a budget's `start` differs between pages, or if the rows of the
    previous period do not add up to its `total`, because a run was purged meanwhile.

    `period=previous` fails with CONFLICT if an old release did not keep that period, or if `budgetId` has none.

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
    periods: dict[str, SpendingPeriod] = {}
    cursor, listed, examined = None, 0, 0
    for budget, position, records in _walk(view, request, prefix):
        if listed == request.limit or examined >= EXAMINED_MAX:
            cursor = encode_cursor((budget.id,) if position is None else (budget.id, position))
            break
        examined += len(records) or 1
        if budget.id not in periods:
            periods[budget.id] = _describe(view, budget, request)
        if position is None:
            if not prefix and (untracked := _untracked(view, budget, records, request.period)):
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
    return SpendingReport(rows, cursor, list(periods.values()))


def _describe(view: View, budget: Budget, request: ListSpending) -> SpendingPeriod:
    models = _models(view, budget) if request.period == "all" or request.tag is not None else []
    if request.period == "previous":
        period = spending_periods.previous(view, budget)
    elif request.period == "current":
        period = spending_periods.current(view, budget)
    else:
        total = _sum(view, budget, models, "all").amount + _untracked(view, budget, models, "all")
        period = spending_periods.Period(None, None, total)
    if period is None:
        period, incomplete = spending_periods.Period(None, None, 0), spending_periods.describe_missing(view, budget)
    else:
        incomplete = "" if request.tag is None else _missing_values(view, budget, models, request.tag, request.period)
        unknown_tag = request.tag and (budget.id, request.tag, spending.ALL_VALUES) not in view.rows(BY_TAG)
        if unknown_tag and request.budget_id and period.spent and not incomplete:
            incomplete = f"no charge to budget {budget.name!r} has the tag {request.tag!r}; check the tag's name"
    return SpendingPeriod(
        budget_id=budget.id,
        budget=budget.name,
        currency=budget.currency,
        start=period.start,
        end=period.end,
        total=amounts.signed_text(period.spent, budget.scale) if request.scope_id is None else UNSET,
        incomplete=incomplete or UNSET,
    )


def _missing_values(view: View, budget: Budget, models: list[Spending], tag: str, period: str) -> str:
    """Describe the spending that belongs to values of the tag which have no row for it, or return ""."""
    idle, tagged = (
        _sum(view, budget, [] if one is None else [one], period).amount
        for one in (view.rows(BY_TAG).get((budget.id, tag, key)) for key in (spending.IDLE_VALUES, spending.ALL_VALUES))
    )
    # A budget that is split by the tag accepts no work without it.
    untagged = _sum(view, budget, models, period).amount - tagged if budget.by_tag == tag else 0
    causes = (
        (idle, f"is under idle values, which were not charged recently or exceed {spending.VALUES_MAX:,} values"),
        (untagged, "has no tag, because it was imported without one or charged to a purged run"),
        (_untracked(view, budget, models, period), "was not itemized by an old release"),
    )
    found = [f"{amounts.signed_text(part, budget.scale)} {budget.currency} {cause}" for part, cause in causes if part]
    return f"budget {budget.name!r} does not list every {tag}: {'; '.join(found)}" if found else ""


def _untracked(view: View, budget: Budget, models: list[Spending], period: str) -> int:
    """Return the spending that was not itemized. Of all periods, only that of the current one is known."""
    if period != "previous":
        return budgets.spent(view, budget) - _sum(view, budget, models).amount
    spent = amounts.join(budgets.boundaries_now(view, budget).previous_spent_minor)
    return spent - _sum(view, budget, models, period).amount


def _models(view: View, budget: Budget) -> list[Spending]:
    return list(view.rows(BY_MODEL).ordered(spending.MODELS, budget.id))


def _has_previous(view: View, budget: Budget, *, required: bool) -> bool:
    """Return whether the budget has a previous period. Raises ApiError if it was not kept, or is `required`."""
    spending_periods.require_kept(view, budget)
    found = spending_periods.previous(view, budget) is not None
    if required and not found:
        raise ApiError(CONFLICT, spending_periods.describe_missing(view, budget), name=budget.name)
    return found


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
        if request.period == "previous" and not _has_previous(view, budget, required=request.budget_id is not None):
            if budget.terms.reset_every != budgets.NEVER:
                yield budget, None, []
            continue
        models = [] if prefix else _models(view, budget)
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
    select = spending.in_previous_period if period == "previous" else spending.in_period
    parts = (one.overall if period == "all" else select(view, budget, one) for one in records)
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
        everything = _sum(view, budget, _models(view, budget), period)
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
        amount=amounts.signed_text(totals.amount, budget.scale),
        calls=totals.calls,
        input_tokens=totals.input_tokens,
        output_tokens=totals.output_tokens,
        estimated=amounts.signed_text(totals.estimated, budget.scale) if totals.estimated else UNSET,
        price_lists=list(totals.price_lists or ()) or UNSET,
        **subject,
    )
