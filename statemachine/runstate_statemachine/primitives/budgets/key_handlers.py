"""Operations and queries on the keys of a split budget: list them, override a limit, and restore spending."""

from typing import Literal

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation, query
from runstate_statemachine.primitives.budgets import accounts, amounts, caps, keys, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.handlers import CONFIGURE, require_key, require_split
from runstate_statemachine.primitives.budgets.keys import KEYS
from runstate_statemachine.primitives.budgets.state import Budget
from runstate_statemachine.runs.handlers import TagValue
from runstate_statemachine.runs.state import RUNS, is_hidden
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, ApiError
from runstate_statemachine.schema.types import Cursor, Exact, Id, Limit, Minor, Request, Response, minor
from runstate_statemachine.store.pagination import page


class ListBudgetKeys(Request, frozen=True):
    """List the keys of a split budget.

    Attributes:
        order: By key, or with the largest spending first.
        at_cap: List only the keys that are at their cap. `order` does not apply.
    """

    budget_id: Id
    order: Literal["key", "spent"] = "key"
    limit: Limit = 100
    cursor: Cursor | None = None
    at_cap: bool = False


class SetKeyLimit(Request, frozen=True):
    """Override the limit of one key.

    Attributes:
        key: The value of the budget's tag, or the ID of a run.
        limit_minor: Without it, the budget's limit applies again.
    """

    budget_id: Id
    key: TagValue
    limit_minor: Minor | None = None


class RestoreKeySpending(Request, frozen=True):
    """Set what one key has spent in the current period. `spent` is exact, in major units."""

    budget_id: Id
    key: TagValue
    spent: Exact


class BudgetKey(Response, frozen=True):
    """One key of a split budget in the current period. Amounts are exact, in major units.

    `name` is for people: the tag's value, or the run's key or name. `overridden` is true if the key has its own limit.

    `atCap` is present if the key has spent its limit, or was refused because its spending left too little. It lasts
    until the limit is raised or the period ends.
    """

    key: str
    name: str
    limit: str
    spent: str
    reserved: str
    available: str
    overridden: bool
    at_cap: bool | UnsetType = UNSET


class BudgetKeys(Response, frozen=True):
    keys: list[BudgetKey]
    next_cursor: str | None


@query("budgets.list-keys", "GET /budgets/{budgetId}/keys", errors=(NOT_FOUND,))
def list_all(view: View, request: ListBudgetKeys) -> BudgetKeys:
    """List the keys of a split budget that have spent, have their own limit, or were refused.

    With `order=spent`, a key that is charged between two pages can be missed.
    """
    budget = require_split(budgets.find(view, request.budget_id))
    largest = request.order == "spent"
    index = keys.CAPPED if request.at_cap else keys.BY_SPENDING if largest else keys.IN_BUDGET
    found, cursor = page(
        view.rows(KEYS),
        index,
        caps.group(view, budget) if request.at_cap else budget.id,
        request.limit,
        request.cursor,
        lambda total: not (total.of_run and is_hidden(view, total.key)),
        reverse=largest or request.at_cap,
        stop=lambda total: request.at_cap and not caps.is_at_cap(view, budget, total),
    )
    return BudgetKeys([_key_view(view, budget, total.key) for total in found], cursor)


@operation(
    "budgets.set-key-limit",
    "POST /budgets/{budgetId}/key-limit",
    permissions=CONFIGURE,
    when_full=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND,),
    events=("budget.key-limit-changed", "budget.soft-limit-reached", "budget.reset"),
    since=3,
)
def set_limit(context: Context, request: SetKeyLimit) -> BudgetKey:
    """Give one key of a split budget its own limit, or remove that.

    The limit can be lower than what the key has spent, which stops its further work. The key's soft limit keeps its
    proportion to the limit.
    """
    limit_minor = None if request.limit_minor is None else minor("limitMinor", request.limit_minor)
    budget = _find(context, request.budget_id, request.key)
    if limit_minor != accounts.total_of(context, budget, request.key).limit_minor:
        accounts.set_limit(context, budget, request.key, limit_minor)
    return _key_view(context, budget, request.key)


@operation(
    "budgets.restore-key",
    "POST /budgets/{budgetId}/key-spending",
    permissions=CONFIGURE,
    drains=False,
    audit=Audit.FULL,
    errors=(NOT_FOUND, CONFLICT),
    events=("budget.reset",),
    since=3,
)
def restore(context: Context, request: RestoreKeySpending) -> BudgetKey:
    """Assign part of a split budget's spending to a key that has none, as an import does.

    The budget's `spent` does not change. Fails with CONFLICT if that is less than the amount, or if the key has already
    spent another amount or has a reservation.
    """
    budget = _find(context, request.budget_id, request.key)
    account, spent = accounts.of_key(context, budget, request.key), amounts.parse("spent", request.spent, budget.scale)
    if spent != account.spent:
        if account.spent or reservations.held(context, account):
            raise ApiError(CONFLICT, f"failed to restore budget {account.full_name!r}: it is already in use")
        if spent > budget.spent:
            raise ApiError(CONFLICT, f"spent: exceeds the spending of budget {budget.name!r}; charge that first")
        accounts.set_spent(context, budget, request.key, spent)
    return _key_view(context, budget, request.key)


def _find(context: Context, budget_id: str, key: str) -> Budget:
    budget = budgets.find(context, budget_id)
    require_key(context, budget, key)
    return budgets.current(context, budget)


def _key_view(view: View, budget: Budget, key: str) -> BudgetKey:
    account, total = accounts.of_key(view, budget, key), accounts.total_of(view, budget, key)
    run = view.rows(RUNS)[key] if budget.per_run else None
    return BudgetKey(
        key,
        key if run is None else run.key or run.name or key,
        amounts.text(account.limit, budget.scale),
        amounts.text(budgets.spent(view, account), budget.scale),
        amounts.text(reservations.reserved(view, account), budget.scale),
        amounts.text(reservations.available(view, account), budget.scale),
        overridden=total.limit_minor is not None,
        at_cap=caps.is_at_cap(view, budget, total) or UNSET,
    )
