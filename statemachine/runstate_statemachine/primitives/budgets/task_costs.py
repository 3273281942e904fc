"""What each task has cost. `tasks.costs` decides which tasks a charge counts for.

A task has a record from its first charge on, and until it is deleted itself. The total is kept apart from the task, so
that a charge neither updates the task's indexes nor wakes the clients that wait for its result.
"""

from decimal import Decimal

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.budgets import amounts, spending
from runstate_statemachine.primitives.budgets.spending import NOTHING, Totals
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Table

SCALE = 0  # a total counts dollars as a budget without decimal places does


class TaskCost(Record, frozen=True):
    """The amount, and its estimated part, that a task, its earlier generations and its descendants were charged."""

    message_id: str
    space: str
    totals: Totals


def money(amount: int, estimated: int) -> Totals:
    return spending.totals(amount, 0, 0, 0, estimated)


def recorded(cost: str, *, is_estimate: bool) -> Totals:
    """Return the `cost` of a history's record as totals."""
    amount = int(Decimal(cost).scaleb(SCALE + amounts.PLACES))
    return money(amount, amount if is_estimate else 0)


def total_of(view: View, message_id: str) -> Totals:
    found = view.rows(COSTS).get(message_id)
    return NOTHING if found is None else found.totals


def add(context: Context, space: str, message_id: str, added: Totals) -> None:
    """Add to the total of a task that exists. A correction is negative."""
    if added != NOTHING:
        context.rows(COSTS).put(TaskCost(message_id, space, total_of(context, message_id).plus(added)))


def forget(context: Context, message_id: str) -> None:
    if message_id in context.rows(COSTS):
        context.rows(COSTS).delete(message_id)


COSTS = Table(
    "task_costs",
    TaskCost,
    key=lambda one: one.message_id,
    space=lambda one: one.space,
    watchable=False,
    settled=lambda _: True,  # even a task that has ended can be charged, so each charge may be the last
    segments_since=9,
)
