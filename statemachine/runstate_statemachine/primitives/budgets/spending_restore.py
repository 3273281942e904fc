"""The operation with which an import restores a budget's periods, and their totals by model and tag.

It restores the records as they were at the export. If a period has ended since, the ordinary rules close it.
"""

from typing import Annotated, TypeAlias

from msgspec import UNSET, Meta

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.budgets import amounts, boundaries, reservations, spending
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.boundaries import UNKNOWN_MS, Boundaries
from runstate_statemachine.primitives.budgets.handlers import CONFIGURE
from runstate_statemachine.primitives.budgets.spending import BY_MODEL, NOTHING, PreviousTotals, Spending, Totals
from runstate_statemachine.primitives.budgets.state import Budget
from runstate_statemachine.runs.handlers import TagName
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import (
    COUNT_MAX,
    Exact,
    Id,
    Name,
    Request,
    Response,
    SignedExact,
    Time,
    time_ms,
    time_text,
)

ROWS_MAX = 50  # per request

Count: TypeAlias = Annotated[int, Meta(ge=0, le=COUNT_MAX)]


class RestoredTotals(Request, frozen=True):
    """Totals, as in a row of `GET /spending`."""

    amount: SignedExact
    calls: Count = 0
    input_tokens: Count = 0
    output_tokens: Count = 0
    estimated: SignedExact = "0"
    price_lists: Annotated[tuple[Name, ...], Meta(max_length=spending.PRICE_LISTS_MAX)] = ()


class RestoredRow(Request, frozen=True):
    """The totals of one model, or of one value of a tag.

    Attributes:
        name: The model, or with `tag`, its value. Without it, the charges that named no model, or all that had the tag.
        others: In place of `name`, the other models or the idle values.
        overall: The totals of all periods.
    """

    tag: TagName | None = None
    name: Name | None = None
    others: bool = False
    overall: RestoredTotals | None = None
    current: RestoredTotals | None = None
    previous: RestoredTotals | None = None


class RestoredPeriod(Request, frozen=True):
    """A period. `spent` is exact, in major units. Omit `start` if it is unknown."""

    spent: Exact
    start: Time | None = None


class RestoreSpending(Request, frozen=True):
    """Restore a budget's spending.

    Attributes:
        end: The end of the `current` period. Omit it if the budget never resets.
    """

    budget_id: Id
    current: RestoredPeriod
    end: Time | None = None
    previous: RestoredPeriod | None = None
    rows: Annotated[tuple[RestoredRow, ...], Meta(max_length=ROWS_MAX)] = ()


class SpendingRestored(Response, frozen=True):
    """`rows` is the number of rows that were added."""

    rows: int


@operation(
    "budgets.restore-spending",
    "POST /budgets/{budgetId}/spending",
    permissions=CONFIGURE,
    drains=False,
    audit=Audit.FULL,
    errors=(NOT_FOUND, CONFLICT),
    events=("budget.reset",),
    since=4,
)
def restore(context: Context, request: RestoreSpending) -> SpendingRestored:
    """Give an unused budget the periods and the spending that it had in another space, as an import does.

    To add more rows, repeat the request with the same periods. A row that exists is skipped. The spending counts for
    purged runs, and for no key. Fails with CONFLICT if the budget is in use, or its period has not begun here.
    """
    budget = budgets.find(context, request.budget_id)
    bounds = _boundaries(context, budget, request)
    spent = amounts.parse("current.spent", request.current.spent, budget.scale)
    records = [_record(budget, bounds, row) for row in request.rows]
    if not budget.imported:
        _require_unused(context, budget)
        budget = budgets.restore(context, budget, bounds, spent)
    budget = budgets.current(context, budget)
    return SpendingRestored(sum(spending.restore(context, budget, record) for record in records))


def _boundaries(context: Context, budget: Budget, request: RestoreSpending) -> Boundaries:
    every, previous = budget.terms.reset_every, request.previous
    start_ms, end_ms = _start_ms(request.current), None if request.end is None else time_ms(request.end)
    if end_ms != boundaries.end_after(every, (end_ms or 0) - 1) or (end_ms is not None and end_ms <= start_ms):
        raise ApiError(VALIDATION_FAILED, f"end: must be a reset after current.start, for resetEvery {every}")
    if (end_ms or 0) > (budgets.resets_at(context, budget) or 0):
        raise ApiError(
            CONFLICT,
            f"failed to restore budget {budget.name!r}: its period has not begun at this cluster's time, "
            f"{time_text(context.wall_now_ms)}; check the clocks of both clusters",
        )
    if previous is None:
        return Boundaries(start_ms, end_ms)
    if _start_ms(previous) >= start_ms:
        raise ApiError(VALIDATION_FAILED, "previous.start: must be before current.start")
    spent = amounts.parse("previous.spent", previous.spent, budget.scale)
    return Boundaries(start_ms, end_ms, _start_ms(previous), previous_spent_minor=amounts.split(spent))


def _start_ms(period: RestoredPeriod) -> int:
    return UNKNOWN_MS if period.start is None else time_ms(period.start)


def _require_unused(context: Context, budget: Budget) -> None:
    charged = budget.spent or budget.resets or context.rows(BY_MODEL).count(spending.MODELS, budget.id)
    if charged or context.rows(reservations.RESERVATIONS).total(reservations.ACTIVE_COUNT, budget.id):
        raise ApiError(CONFLICT, f"failed to restore budget {budget.name!r}: it is already in use; create a new one")


def _record(budget: Budget, bounds: Boundaries, row: RestoredRow) -> Spending:
    if row.others and row.name is not None:
        raise ApiError(VALIDATION_FAILED, "rows.others: cannot be combined with name")
    if row.tag is None:
        name = spending.OTHER_MODELS if row.others else row.name or spending.NO_MODEL
    else:
        name = spending.IDLE_VALUES if row.others else row.name or spending.ALL_VALUES
    overall, current, previous = (_totals(one, budget.scale) for one in (row.overall, row.current, row.previous))
    return Spending(
        budget.id,
        "",
        name,
        budget.space,
        row.tag or "",
        overall,
        current,
        budgets.RESTORED_PERIOD,
        None if current.amount_minor else bounds.end_ms,
        previous=UNSET if previous == NOTHING else PreviousTotals(bounds.start_ms, previous),
    )


def _totals(given: RestoredTotals | None, scale: int) -> Totals:
    if given is None:
        return NOTHING
    amount, estimated = (
        amounts.parse("rows", text.removeprefix("-"), scale) * (-1 if text.startswith("-") else 1)
        for text in (given.amount, given.estimated)
    )
    return spending.totals(amount, given.calls, given.input_tokens, given.output_tokens, estimated, given.price_lists)
