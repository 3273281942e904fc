"""Reservations: money of a budget that somebody holds before it is spent. The calls are in `reservation_calls`.

A reservation is ACTIVE until it ends in exactly one way, in `_end`: SETTLED (charged), VOIDED (given back), or RELEASED
(its `settleBy` passed, or its run was forgotten). It may be charged in parts. What it holds is the tally RESERVED over
the active ones, so money is reserved as long as its record says so, and not a moment longer or shorter. A final
settlement also charges a reservation that was voided or released, which then becomes SETTLED.

An ended run takes no new reservation; those in it are settled and voided as before. What ended is kept for a while, so
that a repeat of its settlement gets the first answer (`settlements`); nothing of the money depends on it any more.

Whoever reserves together with other things asks `shortage`, then calls `reserve`, in one operation.

Reservations of budgets: the record, and by what it is found.

The rules are in `reservations`.

What settlements and voidings of reservations were answered, by their work key, so that a repeat gets it again.

They are kept as long as their reservation. Nothing of the money depends on them.
"""

from __future__ import annotations

from itertools import islice
from typing import Any

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.primitives.budgets import amounts
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.state import Budget
from runstate_statemachine.schema.errors import INSUFFICIENT_BUDGET, NOT_FOUND, ApiError
from runstate_statemachine.schema.types import Record, time_text
from runstate_statemachine.store.tables import Due, Ordered, Sum, Table, Topic
from runstate_statemachine.tenancy.spaces import effective_retention_ms

ACTIVE = "ACTIVE"
SETTLED = "SETTLED"
VOIDED = "VOIDED"
RELEASED = "RELEASED"


class Reservation(Record, frozen=True):
    """amount: as reserved. left: of it, not charged yet; 0 of an ended one. charged: of it or, by an overrun, above it.

    number: rises with every reservation. settle_by_ms to forget_at_ms: wall time; the last two of an ended one.
    parts: how often it was charged.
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

    @property
    def amount(self) -> int:
        return amounts.join(self.amount_minor)

    @property
    def left(self) -> int:
        return amounts.join(self.left_minor)

    @property
    def charged(self) -> int:
        return amounts.join(self.charged_minor)


def next_deadline_ms(reservation: Reservation) -> int | None:
    """The wall time at which time does something to it: it is released, or forgotten."""
    return reservation.settle_by_ms if reservation.state == ACTIVE else reservation.forget_at_ms


# ---------------------------------------------------------------------- indexes

RESERVED: Sum[Reservation] = Sum(group=lambda r: r.budget_id, amount=lambda r: r.left)
BY_SETTLE_BY: Ordered[Reservation] = Ordered(
    group=lambda r: r.budget_id if r.state == ACTIVE and r.settle_by_ms is not None else None,
    order=lambda r: (r.settle_by_ms, r.number),
)
# Of a budget, newest first: those that are of interest to whoever works with it, and what came to a good end.
NEWEST: Ordered[Reservation] = Ordered(
    group=lambda r: (r.budget_id, r.state in (ACTIVE, RELEASED)), order=lambda r: -r.number
)
ENDED: Ordered[Reservation] = Ordered(
    group=lambda r: None if r.state == ACTIVE else r.space, order=lambda r: (r.ended_at_ms, r.number)
)
IN_RUN: Ordered[Reservation] = Ordered(
    group=lambda r: r.scope_id if r.state == ACTIVE else None, order=lambda r: r.number
)


SETTLE = "settle"
VOID = "void"


class StoredResponse(Record, frozen=True):
    """What a settlement or a voiding was answered, by its work key. amount: that was to be charged."""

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


def store_response(context: Context, answered: StoredResponse) -> StoredResponse:
    """Remember an answer, once a reservation, action and work key."""
    assert _key(answered) not in context.rows(RESPONSES), answered
    return context.rows(RESPONSES).put(answered)


def find_response(view: View, reservation_id: str, action: str, work_key: str) -> StoredResponse | None:
    """What the first call with that work key was answered."""
    return view.rows(RESPONSES).get((reservation_id, action, work_key))


def _delete_responses(context: Context, reservation_id: str, budget: int) -> int:
    """Delete answers of a reservation. budget: at most. Returns how many; below budget: all."""
    rows = context.rows(RESPONSES)
    found = [_key(answered) for answered in islice(rows.ordered(OF_RESERVATION, reservation_id), budget)]
    for key in found:
        rows.delete(key)
    return len(found)


def _key(answered: StoredResponse) -> tuple[str, str, str]:
    return answered.reservation_id, answered.action, answered.work_key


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
ENDED_RETENTION_MS = 7 * 86_400_000  # wall time, of the other endings
ENDED_MAX = 250_000  # ended ones in one space; the oldest go first
PARTS_MAX = 10_000  # of one reservation
OVERDUE_MAX = 256  # past their settleBy and not swept yet: of so many of a budget one operation takes notice
STEP_RECORDS = 256  # that one step of forgetting deletes
EVICT_BATCH_MAX = 8  # records, as one reservation ends

event_types(
    budget_reserved="money of a budget was reserved",
    budget_settled="a reservation was charged, in part or as a whole",
    budget_voided="a reservation was given back unspent, or what was left of it",
    budget_released="a reservation was not settled in time, or its run was forgotten; what was left is free again",
)


# ---------------------------------------------------------------------- changes


def reserve(
    context: Context, budget: Budget, scope_id: str, holder: str, amount: int, settle_by_ms: int | None = None
) -> Reservation:
    """Set money aside for a caller to whom `shortage` had nothing to say."""
    budget = current(context, budget)
    assert amount >= 0, amount
    assert amount <= _require_covered(context, budget), (budget, amount)
    number = context.number()
    made = Reservation(
        f"rsv_{number:020x}",
        number,
        context.space,
        budget.id,
        scope_id,
        holder,
        created_at_ms=context.wall_now_ms,
        settle_by_ms=settle_by_ms,
        **amounts.stored(amount=amount, left=amount),
    )
    context.rows(RESERVATIONS).put(made)
    _emit(context, "budget.reserved", budget, made, amount=amount, available=_require_covered(context, budget))
    return made


def settle(
    context: Context, reservation: Reservation, amount: int, work_key: str, *, final: bool = False
) -> StoredResponse:
    """Charge a reservation, and any excess that the budget covers. Charging all that is left, or more, ends it.

    final: charge the whole amount regardless of the limit, and end the reservation in any case.
    """
    assert reservation.state == ACTIVE or final, reservation
    assert 0 <= amount <= amounts.AMOUNT_MAX, amount
    budget = budgets.find(context, reservation.budget_id)
    if final:  # not `current`, which could release or evict this very reservation
        budget = budgets.current(context, budget)
        room = budgets.ceiling(context, budget) - budget.spent - held(context, budget)
    else:
        budget = current(context, budget)
        room = _require_covered(context, budget)
    charged = min(amount, reservation.left + room)
    changes = {"parts": reservation.parts + 1, **amounts.stored(charged=reservation.charged + charged)}
    if amount < reservation.left and not final:
        changes |= amounts.stored(left=reservation.left - charged)
        after = context.rows(RESERVATIONS).put(msgspec.structs.replace(reservation, **changes))
    else:
        after = _end(context, reservation, SETTLED, **changes)
    moved = {"charged": charged, "uncharged": amount - charged, "remaining": after.left}
    _emit(context, "budget.settled", budget, after, work_key, **moved)
    _require_covered(context, budgets.charge(context, budget, charged))
    fields = amounts.stored(amount=amount, charged=charged, remaining=after.left)
    return store_response(context, StoredResponse(after.id, SETTLE, work_key, after.space, after.state, **fields))


def void(context: Context, reservation: Reservation, work_key: str) -> StoredResponse:
    """Give back what is left of an active reservation."""
    budget = current(context, budgets.find(context, reservation.budget_id))
    released = reservation.left
    reservation = _end(context, reservation, VOIDED)
    _require_covered(context, budget)
    _emit(context, "budget.voided", budget, reservation, work_key, released=released)
    answered = StoredResponse(
        reservation.id, VOID, work_key, reservation.space, reservation.state, **amounts.stored(released=released)
    )
    return store_response(context, answered)


def release(context: Context, reservation: Reservation) -> None:
    """Take back what is left of an active reservation that nobody settled."""
    released = reservation.left
    ended = _end(context, reservation, RELEASED)
    budget = context.rows(budgets.BUDGETS)[reservation.budget_id]
    _require_covered(context, budget)
    _emit(context, "budget.released", budget, ended, released=released)


def settle_within(context: Context, reservation: Reservation, ms: int) -> Reservation:
    """From now on an active reservation is released after so many milliseconds of wall time, if not earlier."""
    assert reservation.state == ACTIVE, reservation
    by_ms = context.wall_now_ms + ms
    if reservation.settle_by_ms is not None:
        by_ms = min(by_ms, reservation.settle_by_ms)
    return context.rows(RESERVATIONS).put(msgspec.structs.replace(reservation, settle_by_ms=by_ms))


def current(context: Context, budget: Budget) -> Budget:
    """The budget as it is by now, also when the sweep has not come by yet: its period, and who is out of time."""
    for reservation in _overdue(context, budget):
        release(context, reservation)
    return budgets.current(context, context.rows(budgets.BUDGETS)[budget.id])


def _end(context: Context, reservation: Reservation, state: str, **changes: Any) -> Reservation:
    """End a reservation, or settle one late; the only place where one ends."""
    assert reservation.state == ACTIVE or reservation.state != state == SETTLED, reservation
    assert state in (SETTLED, VOIDED, RELEASED), state
    rows, now_ms = context.rows(RESERVATIONS), context.wall_now_ms
    forget_at_ms = now_ms + effective_retention_ms(
        context, RELEASED_RETENTION_MS if state == RELEASED else ENDED_RETENTION_MS
    )
    ended = msgspec.structs.replace(
        reservation, state=state, ended_at_ms=now_ms, forget_at_ms=forget_at_ms, **amounts.stored(left=0), **changes
    )
    rows.put(ended)
    if rows.count(ENDED, ended.space) > ENDED_MAX:
        oldest = rows.first(ENDED, ended.space)
        assert oldest is not None
        _delete(context, oldest, EVICT_BATCH_MAX)
    return ended


def _require_covered(view: View, budget: Budget) -> int:
    """What must always hold of a budget. Returns what is free of it."""
    committed = budget.spent + held(view, budget)
    assert 0 <= committed <= budgets.ceiling(view, budget), (budget, committed)
    return max(budget.limit - committed, 0)


def _emit(
    context: Context, type_: str, budget: Budget, reservation: Reservation, work_key: str = "", /, **moved: int
) -> None:
    facts = ({"workKey": work_key} if work_key else {}) | amounts.facts(context, budget.scale, **moved)
    context.emit(
        type_,
        ("budget", budget.id),
        reservation.scope_id,
        name=budget.name,
        reservationId=reservation.id,
        holder=reservation.holder,
        state=reservation.state,
        **facts,
    )


def _release_or_purge(context: Context, reservation: Reservation) -> None:
    """What time does to a reservation: it is released, and forgotten, in bounded steps."""
    if reservation.state == ACTIVE:
        release(context, reservation)
    elif _delete(context, reservation, STEP_RECORDS) == STEP_RECORDS and reservation.id in context.rows(RESERVATIONS):
        at_ms = context.wall_now_ms + 1
        context.rows(RESERVATIONS).put(msgspec.structs.replace(reservation, forget_at_ms=at_ms))


def _delete(context: Context, reservation: Reservation, budget: int) -> int:
    """Delete the answers of an ended reservation, then itself. budget: records at most. Returns how many were."""
    assert reservation.state != ACTIVE, reservation
    answers = _delete_responses(context, reservation.id, budget)
    if answers == budget:
        return budget
    context.rows(RESERVATIONS).delete(reservation.id)
    return answers + 1


# ---------------------------------------------------------------------- looking


def find(view: View, budget: Budget, reservation_id: str) -> Reservation:
    """The reservation of that id of the budget. Raises NOT_FOUND."""
    reservation = view.rows(RESERVATIONS).get(reservation_id)
    if reservation is None or reservation.budget_id != budget.id:
        raise ApiError(NOT_FOUND, f"budget {budget.id} has no reservation {reservation_id!r}, or has it no more")
    return reservation


def state(view: View, reservation: Reservation) -> str:
    """Its state by now: one that is out of time is released, whether or not the sweep came by."""
    by_ms = reservation.settle_by_ms
    if reservation.state == ACTIVE and by_ms is not None and by_ms <= view.wall_now_ms:
        return RELEASED
    return reservation.state


def reserved(view: View, budget: Budget) -> int:
    """The amount that active reservations hold by now."""
    overdue = sum(reservation.left for reservation in _overdue(view, budget))
    return held(view, budget) - overdue


def held(view: View, budget: Budget) -> int:
    """The amount that reservations hold by their records: what a change must cover, once it has called `current`.

    It is more than `reserved` while more of them are out of time than one operation releases.
    """
    return view.rows(RESERVATIONS).total(RESERVED, budget.id)


def available(view: View, budget: Budget) -> int:
    """The amount that is neither spent nor reserved."""
    return max(budget.limit - budgets.spent(view, budget) - reserved(view, budget), 0)


def shortage(view: View, budget: Budget, amount: int) -> ApiError | None:
    """Why so much cannot be reserved now, as the refusal that says it; None if it can."""
    free = available(view, budget)
    if amount <= free:
        return None
    resets_at_ms = budgets.resets_at(view, budget)
    left, limit = amounts.text(free, budget.scale), amounts.text(budget.limit, budget.scale)
    needed = amounts.text(amount, budget.scale)
    message = f"budget {budget.name!r} has {left} of {limit} {budget.currency} available, {needed} needed"
    facts: dict[str, Any] = {} if resets_at_ms is None else {"resetsAt": time_text(resets_at_ms)}
    return ApiError(INSUFFICIENT_BUDGET, message, **amounts.facts(view, budget.scale, available=free), **facts)


def _overdue(view: View, budget: Budget) -> list[Reservation]:
    found: list[Reservation] = []
    for reservation in view.rows(RESERVATIONS).ordered(BY_SETTLE_BY, budget.id):
        if state(view, reservation) == ACTIVE or len(found) == OVERDUE_MAX:
            break
        found.append(reservation)
    return found


def topics(budget_id: str) -> tuple[Topic, ...]:
    """What is touched when money of a budget may have come free."""
    return (RESERVATIONS.name, budget_id), (budgets.BUDGETS.name, budget_id)


# ---------------------------------------------------------------------- the table


RESERVATIONS = Table(
    "reservations",
    Reservation,
    key=lambda r: r.id,
    space=lambda r: r.space,
    weight=lambda r: 512 + len(r.holder),
    topic=lambda r: r.budget_id,
    indexes=(RESERVED, BY_SETTLE_BY, NEWEST, ENDED, IN_RUN),
    due=(Due("reservations.turn", "wall", at=next_deadline_ms, run=_release_or_purge),),
)


def _release_in_run(context: Context, scope_id: str, budget: int) -> int:
    """The run is forgotten: what was never settled in it is free again."""
    found = list(islice(context.rows(RESERVATIONS).ordered(IN_RUN, scope_id), budget))
    for reservation in found:
        release(context, reservation)
    return len(found)


def _remove_in_space(context: Context, space: str, budget: int) -> int:
    """Delete what ended; the runs of the space are gone, so nothing is active any more."""
    left = budget
    while left > 0 and (oldest := context.rows(RESERVATIONS).first(ENDED, space)) is not None:
        left -= _delete(context, oldest, left)
    return budget - left


cleanup_hooks.register_run("reservations", remove=_release_in_run)
cleanup_hooks.register_space("reservations", remove=_remove_in_space)
