"""Leave a task that one build of a program cannot replay to its other builds.

A worker names its build in each poll. If a task would fail on what another build has written, such as its history or
its input, the worker *declines* it instead. The task becomes ready again with all its attempts, and that build no
longer gets it.
"""

from typing import Annotated, Any, NamedTuple

from msgspec import UNSET, Meta
from msgspec.structs import replace

from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.records import DECLINED, WOKEN, Message, decliners_of, emit
from runstate_statemachine.schema.types import Name, Request

BUILDS_MAX = 8  # that a task remembers, because each distinct set is a bucket. An earlier one may try again.


class Decline(Request, frozen=True):
    """`build` is the worker's. `recordedBy` has the other builds whose calls are in the history, newest first."""

    build: Name
    recorded_by: Annotated[tuple[Name, ...], Meta(max_length=BUILDS_MAX)] = ()


class Build(NamedTuple):
    """The build of a worker that polls, if it names one. With `leftovers`, it takes only declined tasks."""

    name: str | None = None
    leftovers: bool = False

    def skips(self, bucket: object) -> bool:
        declined_by = decliners_of(bucket)
        return self.name in declined_by if declined_by else self.leftovers


def decline(context: Context, task: Message, request: Decline, report: dict[str, Any]) -> Message:
    """End a delivery that would have failed its task. `report` has the fields that describe the error."""
    earlier = [name for name in task.declined_by or () if name != request.build]
    declined_by = (*earlier, request.build)[-BUILDS_MAX:]
    needs_build = next((name for name in request.recorded_by if name not in declined_by), None)
    facts = {"build": request.build, "needsBuild": needs_build, "error": report["error"]}
    emit(context, DECLINED, task, **{name: value for name, value in facts.items() if value is not None})
    changes = {"attempt": 0, "declined_by": declined_by, "needs_build": needs_build or UNSET}
    return lifecycle.put_back(context, task, 0, **changes, **report)


def give_back(context: Context, task: Message) -> Message:
    """Let every build take an unsettled task again."""
    task = lifecycle.transition(context, replace(task, declined_by=UNSET, needs_build=UNSET))
    emit(context, WOKEN, task, held=False)
    return task
