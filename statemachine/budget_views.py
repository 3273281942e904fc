"""The calls of the API that look at budgets: one with its reservations, or all of a space."""

from __future__ import annotations

from itertools import islice
from typing import Literal, TypeAlias

import msgspec
from msgspec import UNSET, UnsetType

from statemachine import amounts, budgets, reservations
from statemachine.budget_calls import BudgetSettings, settings
from statemachine.budgets import BUDGETS, IN_SPACE, Budget
from statemachine.context import View
from statemachine.declare import query
from statemachine.errors import NOT_FOUND
from statemachine.reservation_records import NEWEST, Reservation
from statemachine.reservations import RESERVATIONS
from statemachine.types import Answer, Id, Request, time_text

OPEN_SHOWN_MAX = 10_000  # reservations in one answer: active ones and those released in the last day
ENDED_SHOWN_MAX = 1_000  # those that ended otherwise
STALE_MS = 3_600_000  # wall time after which an active reservation without `settleBy` is told to be stale

State: TypeAlias = Literal["ACTIVE", "SETTLED", "VOIDED", "RELEASED"]


class OneBudget(Request, frozen=True):
    budget_id: Id


class ListBudgets(Request, frozen=True):
    pass


class ReservationView(Answer, frozen=True):
    """amount: as it was reserved; reserved: what of it is held still; spent: what was charged. stale: held for more
    than an hour without `settleBy`. The amounts are exact, in major units; their `*Minor` forms are rounded up.
    """

    id: str
    scope_id: str
    holder: str
    amount_minor: str
    reserved_minor: str
    spent_minor: str
    state: State
    settle_by: str | None
    created_at: str
    stale: bool
    amount: str
    reserved: str
    spent: str
    ended_at: str | UnsetType = UNSET


class BudgetView(BudgetSettings, frozen=True):
    """spent: in the present period. reservations: absent in a list; the newest 10,000 that are active or were released
    in the last 24 hours, then the newest 1,000 that ended otherwise.

    `limit`, `spent`, `reserved` and `available` are exact, in major units. `spentMinor` (rounded up), `reservedMinor`
    and `availableMinor` (rounded down) add up to `limitMinor`, so only `spent` shows an overdraft.
    """

    spent_minor: str
    reserved_minor: str
    available_minor: str
    limit: str
    spent: str
    reserved: str
    available: str
    created_at: str
    reservations: list[ReservationView] | UnsetType = UNSET


class Budgets(Answer, frozen=True):
    budgets: list[BudgetView]


@query("budgets.get", "GET /budgets/{budgetId}", errors=(NOT_FOUND,))
def get(view: View, request: OneBudget) -> BudgetView:
    """A budget: what of it is spent, reserved and available now, and its reservations."""
    budget = budgets.find(view, request.budget_id)
    return msgspec.structs.replace(_view(view, budget), reservations=_reservations(view, budget))


@query("budgets.list", "GET /budgets")
def list_all(view: View, request: ListBudgets) -> Budgets:
    """All budgets of the space, oldest first; there are at most 10,000."""
    return Budgets([_view(view, budget) for budget in view.rows(BUDGETS).ordered(IN_SPACE, view.space)])


def _view(view: View, budget: Budget) -> BudgetView:
    spent, reserved = budgets.spent(view, budget), reservations.reserved(view, budget)
    spent_minor, reserved_minor, available_minor = amounts.balance(budget.limit, spent, reserved)
    return BudgetView(
        **msgspec.structs.asdict(settings(view, budget)),
        spent_minor=str(spent_minor),
        reserved_minor=str(reserved_minor),
        available_minor=str(available_minor),
        limit=amounts.text(budget.limit, budget.scale),
        spent=amounts.text(spent, budget.scale),
        reserved=amounts.text(reserved, budget.scale),
        available=amounts.text(reservations.available(view, budget), budget.scale),
        created_at=time_text(budget.created_at_ms),
    )


def _reservations(view: View, budget: Budget) -> list[ReservationView]:
    rows = view.rows(RESERVATIONS)
    shown: list[Reservation] = []
    for open_, most in ((True, OPEN_SHOWN_MAX), (False, ENDED_SHOWN_MAX)):
        shown += islice(rows.ordered(NEWEST, (budget.id, open_)), most)
    return [
        _reservation(view, one, budget.scale)
        for one in shown
        if one.forget_at_ms is None or one.forget_at_ms > view.wall_now_ms
    ]


def _reservation(view: View, reservation: Reservation, scale: int) -> ReservationView:
    state = reservations.state(view, reservation)
    active, settle_by_ms = state == "ACTIVE", reservation.settle_by_ms
    stale = active and settle_by_ms is None and reservation.created_at_ms + STALE_MS <= view.wall_now_ms
    ended_at_ms = settle_by_ms if state != reservation.state else reservation.ended_at_ms
    left = reservation.left if active else 0
    return ReservationView(
        reservation.id,
        reservation.scope_id,
        reservation.holder,
        str(amounts.round_up(reservation.amount)),
        str(amounts.round_up(left)),
        str(amounts.round_up(reservation.charged)),
        state,  # type: ignore[arg-type]
        None if settle_by_ms is None else time_text(settle_by_ms),
        time_text(reservation.created_at_ms),
        stale,
        amounts.text(reservation.amount, scale),
        amounts.text(left, scale),
        amounts.text(reservation.charged, scale),
        UNSET if ended_at_ms is None else time_text(ended_at_ms),
    )
