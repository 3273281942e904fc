"""Add up the recorded model calls of a task and its descendants."""

from collections import deque
from collections.abc import Iterator
from decimal import Decimal

from runstate_statemachine.core.cleanup_hooks import BYTES_PER_RECORD
from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import query
from runstate_statemachine.diagnostics.tasks.family import ORDER
from runstate_statemachine.primitives.budgets import amounts
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import RECORDS, HistoryRecord
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import CHILDREN, Message
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import NOT_FOUND
from runstate_statemachine.schema.types import Id, Request, Response

READS_MAX = 5_000  # of tasks and records; a large one counts as several
TASK_READS = 4  # for a task, the head of its history and its children's indexes


class GetCost(Request, frozen=True):
    task_id: Id


class FamilyCost(Response, frozen=True):
    """The `cost` in USD of a task and its `descendants`, of which `estimatedCost` is an estimate.

    `withoutHistory` counts those of them that have run without a record, so that their model calls are unknown.
    `partial` is true if the family is too large for one read. All figures are then lower bounds.
    """

    cost: str
    estimated_cost: str
    descendants: int
    without_history: int
    partial: bool


@query("tasks.cost", "GET /tasks/{taskId}/cost", errors=(NOT_FOUND,))
def get(view: View, request: GetCost) -> FamilyCost:
    """Get what a task and the tasks below it have spent on recorded model calls, including discarded ones.

    It reads up to about 5,000 records. Tasks that have been deleted do not count, and neither do those that
    `GET /tasks/{taskId}/family` does not list.
    """
    cost = 0
    estimated = 0
    tasks = 0
    without_history = 0
    reads = 0
    partial = False
    for row in _rows(view, lifecycle.find_task(view, request.task_id)):
        if reads >= READS_MAX:
            partial = True
            break
        if isinstance(row, Message):
            reads += TASK_READS + MESSAGES.size(row) // BYTES_PER_RECORD
            tasks += 1
            without_history += row.attempt > 0 and not row.history_id
            continue
        reads += 1 if row is None else 1 + RECORDS.size(row) // BYTES_PER_RECORD
        if row is not None and row.cost:
            amount = int(Decimal(row.cost).scaleb(amounts.PLACES))
            cost += amount
            estimated += amount if row.estimated else 0
    return FamilyCost(amounts.text(cost, 0), amounts.text(estimated, 0), tasks - 1, without_history, partial)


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
