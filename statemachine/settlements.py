"""What settlements and voidings of reservations were answered, by their work key, so that a repeat gets it again.

They are kept as long as their reservation. Nothing of the money depends on them.
"""

from __future__ import annotations

from itertools import islice

from statemachine import amounts
from statemachine.context import Context, View
from statemachine.store import Ordered, Table
from statemachine.types import Record

SETTLE = "settle"
VOID = "void"


class Answered(Record, frozen=True):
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


def keep(context: Context, answered: Answered) -> Answered:
    """Remember an answer, once a reservation, action and work key."""
    assert _key(answered) not in context.rows(ANSWERS), answered
    return context.rows(ANSWERS).put(answered)


def recall(view: View, reservation_id: str, action: str, work_key: str) -> Answered | None:
    """What the first call with that work key was answered."""
    return view.rows(ANSWERS).get((reservation_id, action, work_key))


def forget(context: Context, reservation_id: str, budget: int) -> int:
    """Delete answers of a reservation. budget: at most. Returns how many; below budget: all."""
    rows = context.rows(ANSWERS)
    found = [_key(answered) for answered in islice(rows.ordered(OF_RESERVATION, reservation_id), budget)]
    for key in found:
        rows.delete(key)
    return len(found)


def _key(answered: Answered) -> tuple[str, str, str]:
    return answered.reservation_id, answered.action, answered.work_key


OF_RESERVATION: Ordered[Answered] = Ordered(group=lambda a: a.reservation_id, order=lambda a: (a.action, a.work_key))

ANSWERS = Table(
    "reservation_answers",
    Answered,
    key=_key,
    space=lambda a: a.space,
    weight=lambda a: 384 + len(a.work_key),
    indexes=(OF_RESERVATION,),
)
