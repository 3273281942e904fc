"""Accounts, against which money is reserved and charged: a plain budget, or one key of a split budget.

The account of a key is a `Budget` that is never stored. It is built from the budget's terms and the key's record, and
its ID is `<budget ID>/<key>`. Reservations, holds and admission therefore treat both kinds alike, and an unused key
costs nothing. A charge to a key also counts in the budget's own `spent`, which sums all keys and limits nothing.
"""

from collections.abc import Mapping

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.budgets import amounts, caps, keys
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.keys import KEYS, KeyTotal
from runstate_statemachine.primitives.budgets.state import BUDGETS, Budget, Terms
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS, Run
from runstate_statemachine.runs.tombstones import TOMBSTONES
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.tenancy import spaces

# ---------------------------------------------------------------------- lookups


def get(view: View, account_id: str) -> Budget:
    """Return the account with this ID. Its budget must exist."""
    budget_id, key = budgets.split_id(account_id)
    return of_key(view, view.rows(BUDGETS)[budget_id], key)


def of_key(view: View, budget: Budget, key: str | None) -> Budget:
    """Return the account of a split budget's key, or the budget itself if `key` is None."""
    if key is None:
        return budget
    total, terms = total_of(view, budget, key), budget.terms
    if total.limit_minor is not None:  # the soft limit keeps its proportion
        soft_minor = terms.soft_limit_minor and -(-terms.soft_limit_minor * total.limit_minor // terms.limit_minor)
        terms = Terms(total.limit_minor, soft_minor or None, terms.reset_every)
    return replace(budget, id=budgets.join_id(budget.id, key), terms=terms, spent_minor=total.spent_minor)


def total_of(view: View, budget: Budget, key: str) -> KeyTotal:
    """Return a key's record in the period of the stored budget, even if the key has none."""
    total, period = view.rows(KEYS).get((budget.id, key)), budget.resets or 0
    if total is None:
        return KeyTotal(budget.id, key, budget.space, bool(budget.per_run), period)
    return total if total.period == period else replace(total, period=period, spent_minor=0, cap=UNSET)


def for_run(view: View, budget: Budget, run: Run) -> Budget:
    """Return the account that a run's work is charged to. Raises VALIDATION_FAILED if the run lacks the tag."""
    if not budget.is_split:
        return budget
    key = _key(budget, runs.nearest_keyed(view, run).id, runs.tags_of(view, run))
    if key is None:
        raise ApiError(
            VALIDATION_FAILED,
            f"budget {budget.name!r} has a total for each value of the tag {budget.by_tag!r}, but run "
            f"{run.key or run.name or run.id!r} has no such tag; do the work in a child run that has it",
            name=budget.name,
            tag=budget.by_tag,
        )
    return of_key(view, budget, key)


def for_past_work(view: View, budget: Budget, scope_id: str) -> Budget:
    """Like `for_run`, for a run that may have been purged. If its key is unknown, return the budget itself."""
    if not budget.is_split:
        return budget
    run, tombstone = view.rows(RUNS).get(scope_id), view.rows(TOMBSTONES).get(scope_id)
    key = None
    if run is not None and run.space == view.space:
        key = _key(budget, runs.nearest_keyed(view, run).id, runs.tags_of(view, run))
    elif tombstone is not None and tombstone.space == view.space:
        key = _key(budget, tombstone.keyed_id or None, dict(tombstone.tags or ()))
    return of_key(view, budget, key)


def _key(budget: Budget, keyed_run_id: str | None, tags: Mapping[str, str]) -> str | None:
    return keyed_run_id if budget.by_tag is UNSET else tags.get(budget.by_tag)


# ---------------------------------------------------------------------- transitions


def current(context: Context, account: Budget) -> Budget:
    """Return the account in its current period, applying a reset that the sweep has not processed yet."""
    return of_key(context, budgets.current(context, context.rows(BUDGETS)[account.budget_id]), account.key)


def charge(context: Context, account: Budget, amount: int, scope_id: str) -> Budget:
    """Add an amount to `spent`, or subtract a correction, for a run. All spending goes through here.

    The caller has checked that the amount is covered.
    """
    before = current(context, account)
    if not amount:
        return before
    budget = budgets.add_spending(context, context.rows(BUDGETS)[account.budget_id], amount)
    if (key := account.key) is not None and (not budget.per_run or key in context.rows(RUNS)):
        set_spent(context, budget, key, max(before.spent + amount, 0))
    after = of_key(context, budget, key)
    budgets.emit_soft_limit(context, before, after, scope_id if context.feature_level >= 3 else "")
    return after


def set_spent(context: Context, budget: Budget, key: str, spent: int) -> None:
    """Store a key's spending in the budget's current period."""
    total = replace(total_of(context, budget, key), spent_minor=amounts.split(spent))
    keys.store(context, caps.marked(context, budget, total))
    budgets.wake_waiter(context, budgets.join_id(budget.id, key))


def record_refusal(context: Context, account: Budget, amount: int, scope_id: str) -> None:
    """Note that the spending of an account leaves too little for a run. A key's first refusal emits an event."""
    if context.feature_level < 4 or (key := account.key) is None:
        return
    account = current(context, account)
    budget = context.rows(BUDGETS)[account.budget_id]
    total = total_of(context, budget, key)
    if caps.was_refused(context, budget, total):
        return
    if KEYS.key(total) not in context.rows(KEYS) and spaces.full_error(context) is not None:
        return
    keys.store(context, caps.marked(context, budget, total, refused=True))
    facts = amounts.facts(context, budget.scale, needed=amount, spent=account.spent, limit=account.limit)
    context.emit("budget.key-refused", ("budget", budget.id), scope_id, **account.subject, **facts)


def set_limit(context: Context, budget: Budget, key: str, limit_minor: int | None) -> None:
    """Give a key its own limit or, with None, the budget's again. Emits `budget.key-limit-changed`."""
    before = of_key(context, budget, key)
    keys.store(context, caps.marked(context, budget, replace(total_of(context, budget, key), limit_minor=limit_minor)))
    budgets.wake_waiter(context, before.id)
    limit = None if limit_minor is None else amounts.text(amounts.join(limit_minor), budget.scale)
    context.emit("budget.key-limit-changed", ("budget", budget.id), **before.subject, limit=limit)
    budgets.emit_soft_limit(context, before, of_key(context, budget, key))
