"""Count each model call for the task that made it, and for the tasks above that one.

The totals follow the call's reservation, so they include a call that left no record in a history, and the correction of
a charge. They are added up at each charge, so a total takes one read, and outlives the descendants.
"""

from msgspec import UNSET

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.budgets import amounts, reservations, task_costs
from runstate_statemachine.primitives.budgets.reservations import Reservation
from runstate_statemachine.primitives.budgets.spending import Totals
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import Message, id_of, message_id_of
from runstate_statemachine.primitives.tasks import task_histories
from runstate_statemachine.schema.errors import NOT_FOUND
from runstate_statemachine.schema.types import Exact, Id, Record, Request, Response
from runstate_statemachine.store.tables import Table

LEVELS_MAX = 16  # the tasks for which one charge counts; a chain of jobs that each send the next has no end


class Upgrade(Record, frozen=True):
    """The wall time at which the cluster was raised to feature level 9. Older tasks have an ID below `message_id`."""

    at_ms: int
    message_id: str


def _count_charge(context: Context, reservation: Reservation, added: Totals) -> None:
    assert reservation.task_id is not UNSET, reservation
    task = context.rows(MESSAGES).get(message_id_of(reservation.task_id))
    if task is not None and task.space == reservation.space:
        for message_id in _lineage(context, task):
            task_costs.add(context, task.space, message_id, added)


def _lineage(view: View, task: Message) -> list[str]:
    """Return the newest generations of a task and of its ancestors. A retry can join two of them into one."""
    found: list[str] = []
    for _ in range(LEVELS_MAX):
        newest = task_histories.newest_generation(view, task)
        if newest.id not in found:
            found.append(newest.id)
        if task.parent_id is UNSET or (parent := view.rows(MESSAGES).get(task.parent_id)) is None:
            break
        task = parent
    return found


def is_complete(view: View, task: Message) -> bool:
    """Return whether a task's total has all its calls, because it was first sent at feature level 9 or later."""
    upgrade = view.rows(UPGRADES).get("costs")
    return view.feature_level >= 9 and (upgrade is None or task.family_id >= upgrade.message_id)


class RestoreCost(Request, frozen=True):
    task_id: Id
    cost: Exact
    estimated_cost: Exact = "0"


class CostRestored(Response, frozen=True):
    cost: str


@operation(
    "tasks.restore-cost",
    "POST /tasks/{taskId}/cost",
    idempotent=True,
    drains=False,
    audit=Audit.NONE,
    errors=(NOT_FOUND,),
    since=9,
)
def restore(context: Context, request: RestoreCost) -> CostRestored:
    """Raise a task's cost to what it was in another space, as an import does. No budget is charged."""
    task = lifecycle.find_task(context, request.task_id)
    amount = amounts.parse("cost", request.cost, task_costs.SCALE)
    estimated = min(amounts.parse("estimatedCost", request.estimated_cost, task_costs.SCALE), amount)
    known = task_costs.total_of(context, task.id)
    if amount >= known.amount:
        missing = task_costs.money(amount - known.amount, estimated - known.estimated)
        task_costs.add(context, task.space, task.id, missing)
    return CostRestored(amounts.text(max(amount, known.amount), task_costs.SCALE))


def _note_upgrade(context: Context) -> None:
    context.rows(UPGRADES).put(Upgrade(context.wall_now_ms, id_of(context.number())))


UPGRADES: Table[Upgrade] = Table("cost_upgrades", Upgrade, key=lambda _: "costs")

cleanup_hooks.register_level("costs", 9, _note_upgrade)
reservations.TASK_OBSERVERS.append(_count_charge)
