"""Export what each job has cost, as a `cost` line after its task. Each is a request of `POST /tasks/{taskId}/cost`."""

from collections.abc import Iterable, Iterator
from decimal import Decimal

from msgspec import UNSET

from runstate_api.cli.export.export_file import Line
from runstate_statemachine.core.context import View
from runstate_statemachine.diagnostics.tasks.cost import cost_of
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES


def with_costs(view: View, lines: Iterable[Line]) -> Iterator[Line]:
    """Yield the lines. A task that has a cost is marked with `hasCost`, so that an import remembers its ID."""
    for line in lines:
        task = view.rows(MESSAGES)[line["id"]] if line["type"] == "task" else None
        found = None if task is None or task.retried_as is not UNSET else cost_of(view, task)
        if found is None or Decimal(found.cost) <= 0:
            yield line
            continue
        yield line | {"hasCost": True}
        yield {"type": "cost", "taskId": line["id"], "cost": found.cost, "estimatedCost": found.estimated_cost}
