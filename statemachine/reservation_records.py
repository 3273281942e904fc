"""Reservations of budgets: the record, and by what it is found.

The rules are in `reservations`.
"""

from __future__ import annotations

from statemachine import amounts
from statemachine.store import Ordered, Tally
from statemachine.types import Record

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


def turns_at(reservation: Reservation) -> int | None:
    """The wall time at which time does something to it: it is released, or forgotten."""
    return reservation.settle_by_ms if reservation.state == ACTIVE else reservation.forget_at_ms


# ---------------------------------------------------------------------- indexes

RESERVED: Tally[Reservation] = Tally(group=lambda r: r.budget_id, amount=lambda r: r.left)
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
IN_SCOPE: Ordered[Reservation] = Ordered(
    group=lambda r: r.scope_id if r.state == ACTIVE else None, order=lambda r: r.number
)
