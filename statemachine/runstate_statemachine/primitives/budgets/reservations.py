"""Reservations, which hold part of a budget before it is spent, and the stored responses that make them idempotent.

A reservation is ACTIVE until `_end` makes it SETTLED (charged), VOIDED (cancelled by the client) or RELEASED (its
`settleBy` passed, or its run was purged). It can be charged in parts. A final settlement also charges a voided or
released reservation, which then becomes SETTLED. A budget's reserved amount is the sum index RESERVED over its
reservations, so it always agrees with the records.

A reservation can ask to be charged instead of released when it expires, because a provider bills a caller that has
crashed. That charge is provisional: one final settlement replaces it.

A reservation is *orphaned* if its delivery ended without a report from the worker. It expires with that lease, but the
worker can still settle it in parts, as if it were active.

After a run ends, it accepts no new reservations, but existing ones can still be settled or voided. A cost that has no
reservation left is a direct charge: an empty reservation that one operation creates and settles.

The response to each settle or void request is stored under its work key for as long as the reservation is kept, so that
a retry gets the same response. Ended reservations and stored responses do not affect the balance. A client that
will not read them again marks its request as transient, which keeps them only for retries.

The `budget` that these functions take is an account (see `accounts`).

To reserve atomically with other resources, call `shortage` and then `reserve` in one operation.
"""

from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.primitives.budgets import accounts, amounts, spending, task_costs
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.keys import KEYS
from runstate_statemachine.primitives.budgets.state import Budget
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import INSUFFICIENT_BUDGET, NOT_FOUND, ApiError
from runstate_statemachine.schema.types import Record, time_text
from runstate_statemachine.store.tables import Due, Ordered, Sum, Table, Topic, Unique
from runstate_statemachine.tenancy.spaces import effective_retention_ms

ACTIVE = "ACTIVE"
SETTLED = "SETTLED"
VOIDED = "VOIDED"
RELEASED = "RELEASED"
ENDED_STATES = (SETTLED, VOIDED, RELEASED)

IN_HANDLER_MAX = 100  # reservations that end with one delivery; any others keep their deadline


class Reservation(Record, frozen=True):
    """An amount held against a budget. All times are wall time.

    A record from an old feature level can lack any field whose default is UNSET.

    Attributes:
        number: Increases with every reservation.
        scope_id: The run. Empty for a direct charge whose run and its ancestors are gone.
        amount_minor: The amount originally reserved.
        left_minor: The amount still held, or 0 once the reservation has ended.
        charged_minor: The total charged. An overrun can take it above the amount.
        parts: The number of settlements.
        forget_at_ms: When an ended reservation is purged.
        charge_on_expiry: Set if an expiry charges what is left instead of releasing it.
        provisional_minor: The amount that the expiry charged, until a final settlement replaces it.
        provisional_period: The budget's `resets` at the time of that charge.
        model: The model that the money is spent on, for `spending`.
        heir_id: The nearest ancestor that was kept when the run was purged. It took over the run's spending.
        charge_key: The work key of the direct charge that created this reservation.
        key: The key, in a split budget.
        estimated: The spending report counts the provisional charge as an estimate.
        orphaned: It expires early, and accepts partial settlements after that.
        message_id: The message whose handler made it. It ends with a dead worker's delivery.
        task_id: The task whose cost includes its charges.
    """

    id: str
    number: int
    space: str
    budget_id: str
    scope_id: str
    holder: str
    amount_minor: amounts.Stored
    left_minor: amounts.Stored
    created_at_ms: int
    settle_by_ms: int | None = None
    state: str = ACTIVE
    charged_minor: amounts.Stored = 0
    parts: int = 0
    ended_at_ms: int | None = None
    forget_at_ms: int | None = None
    charge_on_expiry: bool | UnsetType = UNSET
    provisional_minor: amounts.Stored | UnsetType = UNSET
    provisional_period: int | UnsetType = UNSET
    model: str | UnsetType = UNSET
    heir_id: str | UnsetType = UNSET
    charge_key: str | UnsetType = UNSET
    key: str | UnsetType = UNSET
    estimated: bool | UnsetType = UNSET
    orphaned: bool | UnsetType = UNSET
    message_id: str | UnsetType = UNSET
    task_id: str | UnsetType = UNSET

    @property
    def account_id(self) -> str:
        return budgets.join_id(self.budget_id, self.key)

    @property
    def charged_run_id(self) -> str:
        """The run for which a settlement counts."""
        return self.heir_id or self.scope_id

    @property
    def amount(self) -> int:
        return amounts.join(self.amount_minor)

    @property
    def left(self) -> int:
        return amounts.join(self.left_minor)

    @property
    def charged(self) -> int:
        return amounts.join(self.charged_minor)

    @property
    def accepts_final(self) -> bool:
        """Whether a final settlement is still possible."""
        return self.state != SETTLED or self.provisional_minor is not UNSET or self.orphaned is True

    @property
    def is_late(self) -> bool:
        """Whether it has expired or is a direct charge. A client needs this record to be charged exactly once."""
        return self.state == RELEASED or self.provisional_minor is not UNSET or self.charge_key is not UNSET

    @property
    def release_at_ms(self) -> int | None:
        """When an active reservation is released. One that is charged instead holds its money until the sweep."""
        return self.settle_by_ms if self.state == ACTIVE and not self.charge_on_expiry else None


# These get each change of what a reservation with a `task_id` is charged.
TASK_OBSERVERS: list[Callable[[Context, Reservation, spending.Totals], None]] = []


def next_deadline_ms(reservation: Reservation) -> int | None:
    """Return the wall time at which the reservation expires or, if it has ended, purged."""
    return reservation.settle_by_ms if reservation.state == ACTIVE else reservation.forget_at_ms


# ---------------------------------------------------------------------- indexes

RESERVED: Sum[Reservation] = Sum(group=lambda r: r.account_id, amount=lambda r: r.left, states=(ACTIVE,))
RESERVED_IN_KEYS: Sum[Reservation] = Sum(
    group=lambda r: None if r.key is UNSET else r.budget_id, amount=lambda r: r.left, states=(ACTIVE,)
)
ACTIVE_COUNT: Sum[Reservation] = Sum(group=lambda r: r.budget_id, states=(ACTIVE,), fixed=True)
BY_SETTLE_BY: Ordered[Reservation] = Ordered(
    group=lambda r: None if r.release_at_ms is None else r.account_id,
    order=lambda r: (r.settle_by_ms, r.number),
    states=(ACTIVE,),
)
# Newest first, in two groups per budget: active or released, and settled or voided.
NEWEST: Ordered[Reservation] = Ordered(
    group=lambda r: (r.budget_id, r.state in (ACTIVE, RELEASED)), order=lambda r: -r.number
)
# Ended reservations are in one of these two.
ENDED: Ordered[Reservation] = Ordered(
    group=lambda r: None if r.is_late else r.space, order=lambda r: (r.ended_at_ms, r.number), states=ENDED_STATES
)
ENDED_LATE: Ordered[Reservation] = Ordered(
    group=lambda r: r.space if r.is_late else None, order=ENDED.order, states=ENDED_STATES
)
BY_CHARGE_KEY: Unique[Reservation] = Unique(
    by=lambda r: None if r.charge_key is UNSET else (r.budget_id, r.charge_key), fixed=True
)
IN_RUN: Ordered[Reservation] = Ordered(group=lambda r: r.scope_id, order=lambda r: r.number, states=(ACTIVE,))
IN_HANDLER: Ordered[Reservation] = Ordered(
    group=lambda r: (r.space, r.message_id) if r.message_id else None, order=lambda r: r.number, states=(ACTIVE,)
)


SETTLE = "settle"
VOID = "void"


class StoredResponse(Record, frozen=True):
    """The outcome of a settle or void request, by work key. `amount` is what the client asked to charge."""

    reservation_id: str
    action: str
    work_key: str
    space: str
    state: str
    amount_minor: amounts.Stored = 0
    charged_minor: amounts.Stored = 0
    remaining_minor: amounts.Stored = 0
    released_minor: amounts.Stored = 0

    @property
    def amount(self) -> int:
        return amounts.join(self.amount_minor)

    @property
    def charged(self) -> int:
        return amounts.join(self.charged_minor)

    @property
    def remaining(self) -> int:
        return amounts.join(self.remaining_minor)

    @property
    def released(self) -> int:
        return amounts.join(self.released_minor)


def store_response(context: Context, stored: StoredResponse) -> StoredResponse:
    """Store a response. There is at most one per reservation, action and work key."""
    assert _key(stored) not in context.rows(RESPONSES), stored
    return context.rows(RESPONSES).put(stored)


def find_response(view: View, reservation_id: str, action: str, work_key: str) -> StoredResponse | None:
    """Return the response to the first request with this work key, or None."""
    return view.rows(RESPONSES).get((reservation_id, action, work_key))


def _delete_responses(context: Context, reservation_id: str, budget: int) -> int:
    """Delete up to `budget` stored responses of a reservation. Return the count; less than `budget` means done."""
    rows = context.rows(RESPONSES)
    found = [_key(stored) for stored in islice(rows.ordered(OF_RESERVATION, reservation_id), budget)]
    for key in found:
        rows.delete(key)
    return len(found)


def _key(stored: StoredResponse) -> tuple[str, str, str]:
    return stored.reservation_id, stored.action, stored.work_key


OF_RESERVATION: Ordered[StoredResponse] = Ordered(
    group=lambda a: a.reservation_id, order=lambda a: (a.action, a.work_key)
)

RESPONSES = Table(
    "reservation_answers",
    StoredResponse,
    key=_key,
    space=lambda a: a.space,
    weight=lambda a: 384 + len(a.work_key),
    indexes=(OF_RESERVATION,),
)


RELEASED_RETENTION_MS = 86_400_000  # wall time
ENDED_RETENTION_MS = 7 * 86_400_000  # wall time, for settled and voided reservations
RETRY_RETENTION_MS = 15 * 60_000  # the same if they are transient or their run is purged early; for retries
ENDED_MAX = 250_000  # per space; the oldest are evicted. ENDED and ENDED_LATE count separately
PARTS_MAX = 10_000  # partial settlements per reservation
OVERDUE_MAX = 256  # overdue but unswept reservations of a budget that one operation examines
STEP_RECORDS = 256  # records that one purge step deletes
EVICT_BATCH_MAX = 8  # records evicted each time a reservation ends above ENDED_MAX

event_types(
    budget_reserved="an amount was reserved from a budget",
    budget_settled="a reservation was charged, in part or in full; `provisional` is set if its expiry charged it",
    budget_voided="a client voided a reservation, which freed its uncharged amount",
    budget_released="a reservation was not settled in time, or its run was purged; its uncharged amount was freed",
)


# ---------------------------------------------------------------------- transitions


def reserve(
    context: Context,
    budget: Budget,
    scope_id: str,
    holder: str,
    amount: int,
    settle_by_ms: int | None = None,
    *,
    charge_on_expiry: bool = False,
    model: str | UnsetType = UNSET,
    charge_key: str | UnsetType = UNSET,
    message_id: str | UnsetType = UNSET,
    task_id: str | UnsetType = UNSET,
) -> Reservation:
    """Reserve an amount. `shortage` must have returned None."""
    budget = current(context, budget)
    assert amount >= 0, amount
    assert amount <= _require_covered(context, budget), (budget, amount)
    number = context.number()
    created = Reservation(
        f"rsv_{number:020x}",
        number,
        context.space,
        budget.budget_id,
        scope_id,
        holder,
        created_at_ms=context.wall_now_ms,
        settle_by_ms=settle_by_ms,
        charge_on_expiry=charge_on_expiry or UNSET,
        model=model,
        charge_key=charge_key,
        message_id=message_id,
        task_id=task_id,
        key=budget.key or UNSET,
        amount_minor=amounts.split(amount),
        left_minor=amounts.split(amount),
    )
    context.rows(RESERVATIONS).put(created)
    _emit(context, "budget.reserved", budget, created, amount=amount, available=_require_covered(context, budget))
    return created


def settle(
    context: Context, reservation: Reservation, amount: int, work_key: str, *, final: bool = False
) -> StoredResponse:
    """Call `charge`, and store the response under the work key."""
    after, charged = charge(context, reservation, amount, work_key, final=final)
    stored = StoredResponse(
        after.id,
        SETTLE,
        work_key,
        after.space,
        after.state,
        amount_minor=amounts.split(amount),
        charged_minor=amounts.split(charged),
        remaining_minor=after.left_minor,
    )
    return store_response(context, stored)


def settle_orphaned(context: Context, reservation: Reservation, amount: int, work_key: str) -> StoredResponse:
    """Charge a part of an orphaned reservation that has expired, regardless of the limit."""
    stored = settle(context, reservation, amount, work_key, final=True)
    after = context.rows(RESERVATIONS).get(reservation.id)
    if after is not None and after.charged < after.amount and after.parts < PARTS_MAX:
        context.rows(RESERVATIONS).put(msgspec.structs.replace(after, orphaned=True))
    return stored


def charge(
    context: Context,
    reservation: Reservation,
    amount: int,
    work_key: str = "",
    *,
    final: bool,
    report: spending.Report = spending.NO_REPORT,
) -> tuple[Reservation, int]:
    """Charge a reservation, and any excess that the budget covers. Charging all that is left, or more, ends it.

    With `final`, charge the whole amount regardless of the limit, and always end the reservation. Returns the
    reservation and the amount charged.
    """
    assert reservation.state == ACTIVE or final, reservation
    assert 0 <= amount <= amounts.AMOUNT_MAX, amount
    budget = accounts.get(context, reservation.account_id)
    if final:  # not `current`, which could release or evict this very reservation
        budget = accounts.current(context, budget)
        headroom = budgets.ceiling(context, budget) - budget.spent - held(context, budget)
    else:
        budget = current(context, budget)
        headroom = _require_covered(context, budget)
    replaced = amounts.join(reservation.provisional_minor or 0)
    charged = min(amount, reservation.left + replaced + headroom)
    changes = {"parts": reservation.parts + 1, "charged_minor": amounts.split(reservation.charged - replaced + charged)}
    if amount < reservation.left and not final:
        changes["left_minor"] = amounts.split(reservation.left - charged)
        after = context.rows(RESERVATIONS).put(msgspec.structs.replace(reservation, **changes))
    else:
        after = _end(context, reservation, SETTLED, provisional_minor=UNSET, estimated=UNSET, **changes)
    moved = {"charged": charged, "uncharged": amount - charged, "remaining": after.left}
    _emit(context, "budget.settled", budget, after, work_key, **moved, **({"replaced": replaced} if replaced else {}))
    added = charged - replaced
    if replaced and reservation.provisional_period != budget.resets:  # a reset has already cleared that charge
        added = max(added, 0)
        estimated = added if report.estimated else 0
    else:
        estimated = (charged if report.estimated else 0) - (replaced if reservation.estimated else 0)
    calls = int(not reservation.parts and bool(charged or report.input_tokens or report.output_tokens))
    _spend(context, budget, after, added, report.totals(added, calls, estimated))
    _count_for_task(context, budget, after, charged - replaced, (charged if report.estimated else 0) - replaced)
    return after, charged


def expire(context: Context, reservation: Reservation) -> None:
    """End an active reservation that was not settled in time: release it or, if it asked for that, charge it."""
    if not reservation.charge_on_expiry:
        release(context, reservation)
        return
    budget, left = accounts.current(context, accounts.get(context, reservation.account_id)), reservation.left
    after = _end(
        context,
        reservation,
        SETTLED,
        parts=reservation.parts + 1,
        provisional_period=budget.resets,
        charged_minor=amounts.split(reservation.charged + left),
        provisional_minor=amounts.split(left),
        estimated=context.feature_level >= 3 or UNSET,
    )
    _emit(context, "budget.settled", budget, after, charged=left, uncharged=0, remaining=0)
    added = spending.totals(left, int(not reservation.parts), 0, 0, left if after.estimated else 0)
    _spend(context, budget, after, left, added)
    _count_for_task(context, budget, after, left, left)


def _spend(context: Context, budget: Budget, reservation: Reservation, amount: int, added: spending.Totals) -> None:
    _require_covered(context, accounts.charge(context, budget, amount, reservation.scope_id))
    if context.feature_level >= 2:
        spending.record(context, context.rows(budgets.BUDGETS)[reservation.budget_id], reservation, added)


def _count_for_task(context: Context, budget: Budget, reservation: Reservation, amount: int, estimated: int) -> None:
    """A task's cost has no periods, so a correction counts in full even after a reset of the budget."""
    if reservation.task_id is not UNSET:
        unit = 10 ** (budget.scale - task_costs.SCALE)
        for observe in TASK_OBSERVERS:
            observe(context, reservation, task_costs.money(amount // unit, estimated // unit))


def void(context: Context, reservation: Reservation, work_key: str) -> StoredResponse:
    """Free the remainder of an active reservation at the client's request."""
    budget = current(context, accounts.get(context, reservation.account_id))
    released = reservation.left
    reservation = _end(context, reservation, VOIDED)
    _require_covered(context, budget)
    _emit(context, "budget.voided", budget, reservation, work_key, released=released)
    stored = StoredResponse(
        reservation.id, VOID, work_key, reservation.space, reservation.state, released_minor=amounts.split(released)
    )
    return store_response(context, stored)


def release(context: Context, reservation: Reservation) -> None:
    """Free the remainder of an active reservation without charging it."""
    released = reservation.left
    ended = _end(context, reservation, RELEASED)
    budget = accounts.get(context, reservation.account_id)
    _require_covered(context, budget)
    _emit(context, "budget.released", budget, ended, released=released)


def settle_within(context: Context, reservation: Reservation, ms: int) -> Reservation:
    """Release an active reservation after `ms` of wall time, unless its deadline is already earlier."""
    assert reservation.state == ACTIVE, reservation
    by_ms = context.wall_now_ms + ms
    if reservation.settle_by_ms is not None:
        by_ms = min(by_ms, reservation.settle_by_ms)
    return context.rows(RESERVATIONS).put(msgspec.structs.replace(reservation, settle_by_ms=by_ms))


def end_with_handler(context: Context, message: tuple[str, str], ms: int) -> None:
    """Release the reservations of a message's handler after `ms`. `message` is its space and ID."""
    for reservation in list(islice(context.rows(RESERVATIONS).ordered(IN_HANDLER, message), IN_HANDLER_MAX)):
        settle_within(context, msgspec.structs.replace(reservation, message_id=UNSET), ms)


def keep_for_retries(context: Context, reservation_id: str) -> None:
    """Shorten the retention of a reservation that its client has just settled or voided."""
    ended = context.rows(RESERVATIONS).get(reservation_id)
    if ended is not None and ended.state != ACTIVE and _run_if_closed(ended) is not None:
        forget_at_ms = (ended.ended_at_ms or 0) + RETRY_RETENTION_MS
        context.rows(RESERVATIONS).put(msgspec.structs.replace(ended, forget_at_ms=forget_at_ms))


def current(context: Context, budget: Budget) -> Budget:
    """Return the budget after applying a due reset and releasing up to OVERDUE_MAX overdue reservations."""
    for reservation in _overdue(context, budget):
        release(context, reservation)
    return accounts.current(context, budget)


def _end(context: Context, reservation: Reservation, state: str, **changes: Any) -> Reservation:
    """End a reservation, or settle one that has ended without a settlement. Every reservation ends here."""
    assert reservation.state == ACTIVE or (state == SETTLED and reservation.accepts_final), reservation
    assert state in ENDED_STATES, state
    rows, now_ms = context.rows(RESERVATIONS), context.wall_now_ms
    forget_at_ms = now_ms + effective_retention_ms(
        context, RELEASED_RETENTION_MS if state == RELEASED else ENDED_RETENTION_MS
    )
    changes["orphaned"] = reservation.orphaned if state == RELEASED else UNSET
    ended = msgspec.structs.replace(
        reservation, state=state, ended_at_ms=now_ms, forget_at_ms=forget_at_ms, left_minor=0, **changes
    )
    rows.put(ended)
    budgets.wake_waiter(context, ended.account_id)
    counted = (ENDED, ENDED_LATE) if context.feature_level < 3 else (ENDED_LATE if ended.is_late else ENDED,)
    if sum(rows.count(index, ended.space) for index in counted) > ENDED_MAX:
        oldest = _oldest(context, ended.space, *counted)
        assert oldest is not None
        _delete(context, oldest, EVICT_BATCH_MAX)
    return ended


def _oldest(view: View, space: str, *indexes: Ordered[Reservation]) -> Reservation | None:
    firsts = [view.rows(RESERVATIONS).first(index, space) for index in indexes]
    return min((one for one in firsts if one is not None), key=ENDED.order, default=None)


def _require_covered(view: View, budget: Budget) -> int:
    """Assert that `spent + reserved` is within the budget's ceiling, and return the available amount."""
    committed = budget.spent + held(view, budget)
    assert 0 <= committed <= budgets.ceiling(view, budget), (budget, committed)
    return max(budget.limit - committed, 0)


def _emit(
    context: Context, type_: str, budget: Budget, reservation: Reservation, work_key: str = "", /, **moved: int
) -> None:
    facts = budget.subject | {"reservationId": reservation.id, "holder": reservation.holder, "state": reservation.state}
    if work_key:
        facts["workKey"] = work_key
    facts |= amounts.facts(context, budget.scale, **moved)
    if reservation.model is not UNSET:
        facts["model"] = reservation.model
    if reservation.provisional_minor is not UNSET:
        facts["provisional"] = True
    context.emit_payload(type_, ("budget", reservation.budget_id), reservation.scope_id or None, facts)


def _expire_or_purge(context: Context, reservation: Reservation) -> None:
    """Handle a reservation's deadline: expire it, or purge it in bounded steps if it has ended."""
    if reservation.state == ACTIVE:
        expire(context, reservation)
    elif _delete(context, reservation, STEP_RECORDS) == STEP_RECORDS and reservation.id in context.rows(RESERVATIONS):
        at_ms = context.wall_now_ms + 1
        context.rows(RESERVATIONS).put(msgspec.structs.replace(reservation, forget_at_ms=at_ms))


def _delete(context: Context, reservation: Reservation, budget: int) -> int:
    """Delete an ended reservation, stored responses first. Delete up to `budget` records and return the count."""
    assert reservation.state != ACTIVE, reservation
    deleted = _delete_responses(context, reservation.id, budget)
    if deleted == budget:
        return budget
    context.rows(RESERVATIONS).delete(reservation.id)
    return deleted + 1


# ---------------------------------------------------------------------- lookups


def find(view: View, budget: Budget, reservation_id: str) -> Reservation:
    """Return the budget's reservation with this ID. Raises NOT_FOUND."""
    reservation = view.rows(RESERVATIONS).get(reservation_id)
    if reservation is None or reservation.budget_id != budget.id:
        raise ApiError(NOT_FOUND, f"budget {budget.id} has no reservation {reservation_id!r}, or it has been purged")
    return reservation


def state(view: View, reservation: Reservation) -> str:
    """Return the effective state: an overdue reservation is RELEASED, even before the sweep processes it."""
    by_ms = reservation.release_at_ms
    return RELEASED if by_ms is not None and by_ms <= view.wall_now_ms else reservation.state


def expired_as_orphan(view: View, reservation: Reservation) -> bool:
    """Return whether the reservation ended with a lease, so that its client may still take it for active."""
    return reservation.orphaned is True and state(view, reservation) != ACTIVE


def reserved(view: View, budget: Budget) -> int:
    """Return the amount held by reservations, excluding up to OVERDUE_MAX overdue ones."""
    overdue = sum(reservation.left for reservation in _overdue(view, budget))
    return held(view, budget) - overdue


def held(view: View, budget: Budget) -> int:
    """Return the reserved amount according to the records. A change must cover this amount after calling `current`.

    It can exceed `reserved` when more reservations are overdue than one operation releases.
    """
    return view.rows(RESERVATIONS).total(RESERVED, budget.id)


def available(view: View, budget: Budget) -> int:
    """Return the amount that is neither spent nor reserved."""
    return max(budget.limit - budgets.spent(view, budget) - reserved(view, budget), 0)


def shortage(view: View, budget: Budget, amount: int, scope_id: str | None = None) -> ApiError | None:
    """Return the error that reserving `amount` would raise now, or None if the amount is available.

    With the run that asks, raising the error records the refusal of a key that has spent too much.
    """
    if amount <= budget.limit - budget.spent - held(view, budget):  # saves the search for overdue reservations
        return None
    free = available(view, budget)
    if amount <= free:
        return None
    resets_at_ms = budgets.resets_at(view, budget)
    left, limit = amounts.text(free, budget.scale), amounts.text(budget.limit, budget.scale)
    needed = amounts.text(amount, budget.scale)
    message = f"budget {budget.full_name!r} has {left} of {limit} {budget.currency} available, {needed} needed"
    facts: dict[str, Any] = budget.subject | ({} if resets_at_ms is None else {"resetsAt": time_text(resets_at_ms)})
    if budget.key is not None:
        facts["exhausted"] = is_exhausted(view, budget, amount)
    elif scope_id is not None and is_exhausted(view, budget, amount) and runs.is_in_batch(view, scope_id):
        facts["stopsBatch"] = True
    error = ApiError(INSUFFICIENT_BUDGET, message, **amounts.facts(view, budget.scale, available=free), **facts)
    if facts.get("exhausted") and scope_id is not None and view.feature_level >= 4:
        error.record = partial(accounts.record_refusal, account=budget, amount=amount, scope_id=scope_id)
    return error


def is_exhausted(view: View, budget: Budget, amount: int) -> bool:
    """Return whether spending alone leaves less than the amount, so that waiting for reservations cannot help."""
    return amount > max(0, budget.limit - budgets.spent(view, budget))


def _overdue(view: View, budget: Budget) -> list[Reservation]:
    found: list[Reservation] = []
    for reservation in view.rows(RESERVATIONS).ordered(BY_SETTLE_BY, budget.id):
        if state(view, reservation) == ACTIVE or len(found) == view.step_size(OVERDUE_MAX):
            break
        view.examine()
        found.append(reservation)
    return found


def topics(account_id: str) -> tuple[Topic, ...]:
    """Return the topics that are notified when more of the account may have become available."""
    budget_id, key = budgets.split_id(account_id)
    found = (RESERVATIONS.name, account_id), (budgets.BUDGETS.name, budget_id)
    return found if key is None else (*found, (KEYS.name, budget_id))


# ---------------------------------------------------------------------- table


def _run_if_closed(reservation: Reservation) -> str | None:
    """Return the run of a reservation that its client has ended, if it is kept for longer than retries need."""
    kept_ms = (reservation.forget_at_ms or 0) - (reservation.ended_at_ms or 0)
    return reservation.scope_id if kept_ms > RETRY_RETENTION_MS and not reservation.is_late else None


CLOSED_IN_RUN: Ordered[Reservation] = Ordered(
    group=_run_if_closed, order=lambda r: r.id, states=(SETTLED, VOIDED), key=lambda _, id_: id_
)
AWAITING_FINAL_IN_RUN: Ordered[Reservation] = Ordered(
    group=lambda r: r.charged_run_id if r.accepts_final else None,
    order=lambda r: r.id,
    states=ENDED_STATES,
    key=lambda _, id_: id_,
)

RESERVATIONS = Table(
    "reservations",
    Reservation,
    key=lambda r: r.id,
    space=lambda r: r.space,
    weight=lambda r: 512 + len(r.holder) + len(r.model or "") + len(r.key or ""),
    topic=lambda r: r.account_id,
    indexes=(
        RESERVED,
        RESERVED_IN_KEYS,
        ACTIVE_COUNT,
        BY_SETTLE_BY,
        NEWEST,
        ENDED,
        ENDED_LATE,
        BY_CHARGE_KEY,
        IN_RUN,
        IN_HANDLER,
        CLOSED_IN_RUN,
        AWAITING_FINAL_IN_RUN,
    ),
    due=(Due("reservations.turn", "wall", at=next_deadline_ms, run=_expire_or_purge),),
)


def _expire_in_run(context: Context, scope_id: str, budget: int) -> int:
    """Expire the active reservations of a purged run."""
    found = list(islice(context.rows(RESERVATIONS).ordered(IN_RUN, scope_id), budget))
    for reservation in found:
        expire(context, reservation)
    return len(found)


def _remove_closed(context: Context, scope_id: str, budget: int) -> int:
    """Delete the settled and voided reservations of a run that is purged early, or schedule that for recent ones.

    Late reservations keep their retention period, because their clients may still report what they spent.
    """
    if not runs.is_purged(context, context.rows(runs.RUNS)[scope_id]):
        return 0
    rows, left = context.rows(RESERVATIONS), budget
    while left > 0 and (closed := rows.first(CLOSED_IN_RUN, scope_id)) is not None:
        forget_at_ms = (closed.ended_at_ms or 0) + RETRY_RETENTION_MS
        if forget_at_ms <= context.wall_now_ms:
            left -= _delete(context, closed, left)
        else:
            rows.put(msgspec.structs.replace(closed, forget_at_ms=forget_at_ms))
            left -= 1
    return budget - left


def _pass_to_parent(context: Context, scope_id: str, budget: int) -> int:
    """Make late settlements follow the spending of a purged run, because they may correct it."""
    rows, run = context.rows(RESERVATIONS), context.rows(runs.RUNS)[scope_id]
    if run.parent_id is None or (context.feature_level < 3 and not runs.is_purged(context, run)):
        return 0
    found = list(islice(rows.ordered(AWAITING_FINAL_IN_RUN, scope_id), budget))
    for reservation in found:
        rows.put(msgspec.structs.replace(reservation, heir_id=run.parent_id))
    return len(found)


def _remove_in_space(context: Context, space: str, budget: int) -> int:
    """Delete a space's reservations. Its runs have already been purged, so none is active."""
    left = budget
    while left > 0 and (oldest := _oldest(context, space, ENDED, ENDED_LATE)) is not None:
        left -= _delete(context, oldest, left)
    return budget - left


cleanup_hooks.register_run("reservations", remove=_expire_in_run, in_use=cleanup_hooks.has_any(RESERVATIONS, IN_RUN))
cleanup_hooks.register_run("reservations.closed", remove=_remove_closed)
cleanup_hooks.register_run("reservations.late", remove=_pass_to_parent)
cleanup_hooks.register_space("reservations", remove=_remove_in_space)
