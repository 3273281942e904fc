"""List what an operator can do with a task or message, by the checks of the operations themselves."""

from collections.abc import Iterator
from typing import Literal, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.groups import resumption
from runstate_statemachine.primitives.queues.operations import dead_letters
from runstate_statemachine.primitives.queues.records import (
    CANCELLED,
    DEAD,
    DELAYED,
    FAILED,
    UNSETTLED,
    Message,
    effective_status,
)
from runstate_statemachine.primitives.tasks import forks, hooks, retries
from runstate_statemachine.schema.types import Response

Action: TypeAlias = Literal[
    "cancel", "wake", "send", "retry", "retry-from-step", "export", "fork", "requeue", "discard"
]


class Actions(Response, frozen=True):
    """The actions that the cluster would accept now, and that would have an effect.

    A key also needs their permission, and a full queue or space can still refuse them. `obstacle` says why a failed or
    cancelled task cannot be retried, or why a dead letter cannot be requeued. `startsOver` is true if a retry would
    discard the history, because a failure hook has undone its steps.
    """

    accepted: list[Action]
    obstacle: str | UnsetType = UNSET
    starts_over: bool | UnsetType = UNSET


def actions_of(view: View, message: Message) -> Actions:
    """Return what the cluster would accept for a task or message now."""
    if message.state == DEAD:
        obstacle = dead_letters.obstacle(view, message)
        return Actions(["discard"], obstacle) if obstacle else Actions(["requeue", "discard"])
    if not message.task or message.retried_as is not UNSET:
        return Actions([])
    accepted = list(_task_actions(view, message))
    if message.state not in (FAILED, CANCELLED):
        return Actions(accepted)
    return Actions(accepted, retries.direct_obstacle(view, message) or UNSET, hooks.starts_over(view, message) or UNSET)


def _task_actions(view: View, task: Message) -> Iterator[Action]:
    state = effective_status(view, task).state
    if state in UNSETTLED:
        yield "cancel"
        if state == DELAYED or task.declined_by:
            yield "wake"
    if state in UNSETTLED or resumption.can_run_again(view, task):
        yield "send"
    if retries.direct_obstacle(view, task) is None:
        yield "retry"
        if not hooks.starts_over(view, task):
            yield "retry-from-step"
    if forks.content_obstacle(view, task) is None:
        yield "export"
    if view.feature_level >= 9 and forks.obstacle(view, task) is None:
        yield "fork"
