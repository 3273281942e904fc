"""Read what a task and its descendants have cost.

Feature level 9 keeps that total (`primitives.tasks.costs`). The calls from before it are added up from the histories.
"""

from collections import deque
from collections.abc import Iterator

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.cleanup_hooks import BYTES_PER_RECORD
from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import query
from runstate_statemachine.diagnostics.tasks.family import ORDER
from runstate_statemachine.primitives.budgets import amounts, task_costs
from runstate_statemachine.primitives.budgets.spending import Totals
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import RECORDS, HistoryRecord
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import CHILDREN, Message
from runstate_statemachine.primitives.tasks import task_histories
from runstate_statemachine.primitives.tasks.costs import UPGRADES, is_complete
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import NEVER_MS
from runstate_statemachine.schema.errors import NOT_FOUND
from runstate_statemachine.schema.types import Id, Request, Response

READS_MAX = 5_000  # of tasks and records; a large one counts as several
TASK_READS = 4  # for a task, the head of its history and its children's indexes


class GetCost(Request, frozen=True):
    task_id: Id


class FamilyCost(Response, frozen=True):
    """The `cost` in USD of a task and its descendants, of which `estimatedCost` is an estimate.

    The other fields concern a task from before feature level 9, whose earlier calls are read from the histories of
    its `descendants`. `withoutHistory` counts the tasks that have run without a record, so that those calls are
    unknown. `partial` is true if the family is too large for one read. The cost is then a lower bound.
    """

    cost: str
    estimated_cost: str
    without_history: int
    partial: bool
    descendants: int | UnsetType = UNSET


@query("tasks.cost", "GET /tasks/{taskId}/cost", errors=(NOT_FOUND,))
def get(view: View, request: GetCost) -> FamilyCost:
    """Get what a task and 15 levels of tasks below it were charged for model calls, in all attempts and generations.

    A model call is a hold with a `model` and a `taskId`. It counts once, however many budgets it is charged to.
    """
    return cost_of(view, task_histories.newest_generation(view, lifecycle.find_task(view, request.task_id)))


def cost_of(view: View, task: Message) -> FamilyCost:
    """Return the cost of a job, given its newest generation."""
    total = task_costs.total_of(view, task.id)
    if not is_complete(view, task):
        upgrade = view.rows(UPGRADES).get("costs")
        return _with_earlier_calls(view, task, total, NEVER_MS if upgrade is None else upgrade.at_ms)
    return FamilyCost(*_texts(total), without_history=0, partial=False)


def _with_earlier_calls(view: View, top: Message, total: Totals, until_ms: int) -> FamilyCost:
    tasks = 0
    without_history = 0
    reads = 0
    partial = False
    for row in _rows(view, top):
        if reads >= READS_MAX:
            partial = True
            break
        if isinstance(row, Message):
            reads += TASK_READS + MESSAGES.size(row) // BYTES_PER_RECORD
            tasks += 1
            without_history += row.attempt > 0 and not row.history_id and row.created_at_ms <= until_ms
            continue
        reads += 1 if row is None else 1 + RECORDS.size(row) // BYTES_PER_RECORD
        if row is not None and row.cost and row.at_ms <= until_ms:
            total = total.plus(task_costs.recorded(row.cost, is_estimate=bool(row.estimated)))
    return FamilyCost(*_texts(total), without_history, partial, descendants=tasks - 1)


def _texts(total: Totals) -> tuple[str, str]:
    return amounts.signed_text(total.amount, task_costs.SCALE), amounts.signed_text(total.estimated, task_costs.SCALE)


def _rows(view: View, top: Message) -> Iterator[Message | HistoryRecord | None]:
    """Yield each task and then its records, nearest first. None stands for a read that has found nothing."""
    siblings = deque([iter([top])])
    while siblings:
        for task in siblings.popleft():
            if not runs.is_visible(view, task):
                yield None
                continue
            yield task
            if (history := histories.find(view, task.history_id)) is not None:
                for number in range(1, history.last_record + 1):
                    yield view.rows(RECORDS).get((history.id, number))
            siblings.extend(view.rows(MESSAGES).ordered(CHILDREN, (task.family_id, state)) for state in ORDER)
