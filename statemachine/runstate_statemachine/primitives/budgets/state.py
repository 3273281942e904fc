"""Budget records: a spending limit in one currency. `reservations` holds money against it.

Limits are whole minor units; spending is exact (`amounts`). Only a final settlement, which records a cost that was
already incurred, can take `spent + reserved` above the limit. Nothing is available while a budget is overdrawn.

A budget can reset every UTC day, week or month. At the boundary, `spent` becomes 0. Reservations remain, and are
charged to the period in which they are settled. No reset is scheduled while nothing is spent, so an idle budget causes
no writes. A soft limit blocks nothing: it emits an event each time spending reaches it.

A budget can be *split* by run or by a tag. Its terms then apply to each key (see `accounts`).

Only holds wait for money. Every change to a budget, and the end of every reservation, wakes the first of them.
"""

from collections.abc import Callable
from itertools import islice
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.leasing import keyed, wait_queue
from runstate_statemachine.primitives.budgets import amounts, boundaries, keys
from runstate_statemachine.primitives.budgets.boundaries import Boundaries
from runstate_statemachine.schema import periods
from runstate_statemachine.schema.errors import NOT_FOUND, ApiError
from runstate_statemachine.schema.types import MINOR_MAX, Record, time_text
from runstate_statemachine.store.tables import Due, Ordered, Table, Unique

NEVER = boundaries.NEVER
RESTORED_PERIOD = 1  # `resets` after `restore`
WAIT_QUEUE_KIND = "budgets"  # stored in waiter records
BUDGETS_MAX = 10_000  # per space, because the list is not paginated
WOKEN_MAX = 128  # waiters of its keys that a change or reset of a budget wakes; any others wake when a reservation ends
KEY_OBSERVERS: list[Callable[[Context, str], None]] = []  # see `wake_tasks`

event_types(
    budget_created="a budget was created",
    budget_changed="the settings of a budget were changed",
    budget_key_limit_changed="one key of a split budget got its own `limit`, or with null, the budget's again",
    budget_key_refused="a `key` had too little left for the amount `needed`, for the first time in this period or "
    "since its limit was raised",
    budget_reset="a budget's period ended and its spending was reset to zero; `spentMinor` is the period's total",
    budget_soft_limit_reached="the spending of a budget, or of its `key`, reached the soft limit",
)


class Terms(Record, frozen=True):
    """The settings of a budget that can be changed. `reset_every` is NEVER, DAY, WEEK or MONTH."""

    limit_minor: int
    soft_limit_minor: int | None = None
    reset_every: str = NEVER


class Budget(Record, frozen=True):
    """A spending limit in a space.

    A record from an old feature level can lack `resets` and `bounds`, even if the budget has reset.

    Attributes:
        currency: Three capital letters.
        scale: The number of decimal places of the minor unit, such as 2 for cents.
        spent_minor: The amount spent in the current period.
        resets_at_ms: Wall time at which `spent_minor` becomes 0. None if it is 0, or if the budget never resets.
        resets: The number of resets, which identifies the current period.
        per_run: The budget is split by the nearest run that has a key, or else by the top-level run.
        by_tag: The budget is split by the values of this tag.
        bounds: The period of the last reset or change of `reset_every`. See `boundaries_at`.
        imported: `restore` has given it the periods of another budget.
    """

    id: str
    space: str
    name: str
    currency: str
    scale: int
    terms: Terms
    created_at_ms: int
    spent_minor: amounts.Stored = 0
    resets_at_ms: int | None = None
    resets: int | UnsetType = UNSET
    per_run: bool | UnsetType = UNSET
    by_tag: str | UnsetType = UNSET
    bounds: Boundaries | UnsetType = UNSET
    imported: bool | UnsetType = UNSET

    @property
    def is_split(self) -> bool:
        """Whether its terms apply to its keys, and not to itself. False for the account of a key."""
        return bool(self.per_run or self.by_tag) and self.key is None

    @property
    def budget_id(self) -> str:
        """The ID that clients know. It differs from `id` for the account of a key."""
        return split_id(self.id)[0]

    @property
    def key(self) -> str | None:
        return split_id(self.id)[1]

    @property
    def full_name(self) -> str:
        """The name for messages, with the key if it has one."""
        return self.name if self.key is None else keyed.full_name(self.name, self.key)

    @property
    def subject(self) -> dict[str, Any]:
        """The fields that identify it in events and errors."""
        return {"name": self.name} if self.key is None else {"name": self.name, "key": self.key}

    @property
    def spent(self) -> int:
        return amounts.join(self.spent_minor)

    @property
    def limit(self) -> int:
        return amounts.join(self.terms.limit_minor)


def join_id(budget_id: str, key: str | UnsetType | None) -> str:
    """Return the ID of an account: of a budget, or of one of its keys."""
    return f"{budget_id}/{key}" if key else budget_id


def split_id(account_id: str) -> tuple[str, str | None]:
    """Return the budget ID and the key of an account."""
    budget_id, _, key = account_id.partition("/")
    return budget_id, key or None


# ---------------------------------------------------------------------- transitions


def create(
    context: Context,
    name: str,
    currency: str,
    scale: int,
    terms: Terms,
    *,
    per_run: bool | UnsetType = UNSET,
    by_tag: str | UnsetType = UNSET,
) -> Budget:
    """Store a new budget and emit `budget.created`."""
    id_, now_ms = context.new_id("bdg"), context.wall_now_ms
    created = Budget(id_, context.space, name, currency, scale, terms, now_ms, per_run=per_run, by_tag=by_tag)
    _put(context, created)
    split = {field: value for field, value in (("perRun", per_run), ("byTag", by_tag)) if value}
    facts = {"name": name, "currency": currency, "scale": scale, **_facts(context, created), **split}
    context.emit_payload("budget.created", ("budget", created.id), None, facts)
    return created


def add_spending(context: Context, budget: Budget, amount: int) -> Budget:
    """Add an amount to the `spent` of a budget that is in its current period. Only `accounts.charge` calls this."""
    total, resets_at_ms = budget.spent + amount, budget.resets_at_ms
    if budget.is_split:  # only each key's total is checked against the ceiling
        total = max(0, min(total, amounts.AMOUNT_MAX))
    if not total:
        resets_at_ms = None
    elif resets_at_ms is None and budget.terms.reset_every != NEVER:
        resets_at_ms = periods.next_start(budget.terms.reset_every, context.wall_now_ms)
    budget = msgspec.structs.replace(budget, resets_at_ms=resets_at_ms, spent_minor=amounts.split(total))
    _put(context, budget)
    return budget


def change(context: Context, budget: Budget, terms: Terms) -> Budget:
    """Replace the budget's terms. Unless it is split, a lowered limit must cover `spent + reserved`."""
    before = budget = current(context, budget)
    resets_at_ms, bounds = budget.resets_at_ms, budget.bounds
    if terms.reset_every != budget.terms.reset_every:
        resets = budget.spent > 0 and terms.reset_every != NEVER
        resets_at_ms = periods.next_start(terms.reset_every, context.wall_now_ms) if resets else None
        if context.feature_level >= 4:
            end_ms = boundaries.end_after(terms.reset_every, context.wall_now_ms)
            bounds = msgspec.structs.replace(boundaries_now(context, budget), end_ms=end_ms)
    budget = msgspec.structs.replace(budget, terms=terms, resets_at_ms=resets_at_ms, bounds=bounds)
    _put(context, budget)
    context.emit("budget.changed", ("budget", budget.id), name=budget.name, **_facts(context, budget))
    emit_soft_limit(context, before, budget)
    _wake_keys(context, budget)
    return budget


def restore(context: Context, budget: Budget, bounds: Boundaries, spent: int) -> Budget:
    """Put an unused budget into a period in which it has spent an amount. That period may have ended."""
    fields = {"resets_at_ms": bounds.end_ms if spent else None, "spent_minor": amounts.split(spent)}
    budget = msgspec.structs.replace(budget, bounds=bounds, imported=True, resets=RESTORED_PERIOD, **fields)
    _put(context, budget)
    return budget


def current(context: Context, budget: Budget) -> Budget:
    """Return the budget in its current period, applying a reset that the sweep has not processed yet."""
    if budget.resets_at_ms is None or budget.resets_at_ms > context.wall_now_ms:
        return budget
    _reset(context, budget)
    return context.rows(BUDGETS)[budget.id]


def _reset(context: Context, budget: Budget) -> None:
    assert budget.resets_at_ms is not None, budget
    resets = (budget.resets or 0) + 1 if context.feature_level >= 2 else UNSET
    bounds = boundaries_at(budget, budget.resets_at_ms) if context.feature_level >= 4 else UNSET
    _put(context, msgspec.structs.replace(budget, resets_at_ms=None, resets=resets, bounds=bounds, spent_minor=0))
    context.emit(
        "budget.reset",
        ("budget", budget.id),
        name=budget.name,
        **amounts.facts(context, budget.scale, spent=budget.spent),
        periodEnded=time_text(budget.resets_at_ms),
    )
    keys.clean_up(context, budget.id, resets or 0)
    _wake_keys(context, budget)


def _put(context: Context, budget: Budget) -> None:
    limit_minor, soft_minor = budget.terms.limit_minor, budget.terms.soft_limit_minor
    assert 0 <= budget.spent <= ceiling(context, budget), budget
    assert limit_minor <= MINOR_MAX, budget
    assert soft_minor is None or 0 < soft_minor <= limit_minor, budget
    assert (budget.resets_at_ms is not None) == (budget.spent > 0 and budget.terms.reset_every != NEVER), budget
    context.rows(BUDGETS).put(budget)
    wake_waiter(context, budget.id)


def wake_waiter(context: Context, account_id: str) -> None:
    """Let the first waiter check whether its amount is available now, or never will be."""
    first = wait_queue.head(context, WAIT_QUEUE_KIND, account_id)
    if first is not None:
        wait_queue.wake_hold(context, first)
    if split_id(account_id)[1] is not None:
        wake_tasks(context, account_id)


def wake_tasks(context: Context, account_id: str) -> None:
    """Let admission check the tasks that await a key again. A budget's ID stands for all its keys."""
    for observer in KEY_OBSERVERS:
        observer(context, account_id)


def _wake_keys(context: Context, budget: Budget) -> None:
    for waiter in list(islice(context.rows(wait_queue.WAITERS).ordered(wait_queue.OF_KEYS, budget.id), WOKEN_MAX)):
        wake_waiter(context, waiter.line)
    wake_tasks(context, budget.id)


def emit_soft_limit(context: Context, before: Budget, after: Budget, scope_id: str = "") -> None:
    """Emit an event if the run's charge has taken an account to its soft limit, or that was lowered to its spending."""
    if after.is_split or _soft_limit_reached(before) or not _soft_limit_reached(after):
        return
    soft_limit = amounts.join(after.terms.soft_limit_minor or 0)
    context.emit(
        "budget.soft-limit-reached",
        ("budget", after.budget_id),
        scope_id or None,
        **after.subject,
        **amounts.facts(context, after.scale, softLimit=soft_limit, spent=after.spent, limit=after.limit),
    )


def _soft_limit_reached(budget: Budget) -> bool:
    return budget.terms.soft_limit_minor is not None and budget.spent >= amounts.join(budget.terms.soft_limit_minor)


# ---------------------------------------------------------------------- lookups


def find(view: View, budget_id: str) -> Budget:
    """Return the budget with this ID in the request's space. Raises NOT_FOUND."""
    budget = view.rows(BUDGETS).get(budget_id)
    if budget is None or budget.space != view.space:
        raise ApiError(NOT_FOUND, f"there is no budget {budget_id!r} in this space")
    return budget


def find_by_name(view: View, name: str) -> Budget | None:
    """Return the budget with this name in the request's space, or None."""
    return view.rows(BUDGETS).find(BY_NAME, (view.space, name))


def spent(view: View, budget: Budget) -> int:
    """Return the amount spent in the current period."""
    over = budget.resets_at_ms is not None and budget.resets_at_ms <= view.wall_now_ms
    return 0 if over else budget.spent


def ceiling(view: View, budget: Budget) -> int:
    """Return the bound on `spent + reserved`. Only the replay of feature level 1 allows no overdraft."""
    return amounts.AMOUNT_MAX if view.feature_level >= 2 else budget.limit


def resets_at(view: View, budget: Budget) -> int | None:
    """Return the wall time at which the current period ends, or None if the budget never resets."""
    return boundaries.end_after(budget.terms.reset_every, view.wall_now_ms)


def boundaries_at(budget: Budget, wall_ms: int) -> Boundaries:
    """Return the budget's period at a time since its last change, including a reset that is due by then."""
    every, created_ms = budget.terms.reset_every, budget.created_at_ms
    known = budget.bounds or Boundaries(created_ms, boundaries.end_after(every, created_ms))
    found = boundaries.advance(known, every, wall_ms)
    if budget.resets_at_ms == found.start_ms:
        return msgspec.structs.replace(found, previous_spent_minor=budget.spent_minor)
    return found


def boundaries_now(view: View, budget: Budget) -> Boundaries:
    """Return the budget's current period.

    A period with spending ends with a log entry. One without ends in none, so a query compares it with the actual time.
    """
    awaits_entry = budget.resets_at_ms is not None and budget.resets_at_ms > view.wall_now_ms
    return boundaries_at(budget, view.wall_now_ms if awaits_entry else view.read_now_ms)


def _facts(view: View, budget: Budget) -> dict[str, Any]:
    """Return the budget's terms as JSON fields for events."""
    terms, soft_minor = budget.terms, budget.terms.soft_limit_minor
    soft = {} if soft_minor is None else {"softLimit": amounts.join(soft_minor)}
    return {
        "limitMinor": str(terms.limit_minor),
        "softLimitMinor": None if soft_minor is None else str(soft_minor),
        "resetEvery": terms.reset_every,
        **amounts.exact(view, budget.scale, limit=budget.limit, **soft),
    }


# ---------------------------------------------------------------------- table

BY_NAME: Unique[Budget] = Unique(by=lambda b: (b.space, b.name))
IN_SPACE: Ordered[Budget] = Ordered(group=lambda b: b.space, order=lambda b: b.id)
IN_NAME_ORDER: Ordered[Budget] = Ordered(group=IN_SPACE.group, order=lambda b: b.name, fixed=True)

BUDGETS = Table(
    "budgets",
    Budget,
    key=lambda b: b.id,
    space=lambda b: b.space,
    weight=lambda b: 512 + len(b.name),
    indexes=(BY_NAME, IN_SPACE, IN_NAME_ORDER),
    due=(Due("budgets.reset", "wall", at=lambda b: b.resets_at_ms, run=_reset),),
)


def _describe_queue(view: View, account_id: str) -> dict[str, Any]:
    budget_id, key = split_id(account_id)
    return {"budgetId": budget_id, "name": view.rows(BUDGETS)[budget_id].name} | ({} if key is None else {"key": key})


def _parent_of_queue(view: View, account_id: str) -> str | UnsetType:
    budget_id, key = split_id(account_id)
    return UNSET if key is None else budget_id


wait_queue.declare(WAIT_QUEUE_KIND, moved=wake_waiter, describe=_describe_queue, parent=_parent_of_queue)
cleanup_hooks.register_space("budgets", remove=cleanup_hooks.delete_step(BUDGETS, IN_SPACE))
