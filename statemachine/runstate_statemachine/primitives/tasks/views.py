"""Tasks as they are shown, judged by now. The rules are in `messages`; nothing is decided by what is shown."""

from __future__ import annotations

from typing import Literal, TypeAlias

from msgspec import UNSET, Raw, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.queues import requirements
from runstate_statemachine.primitives.queues.records import (
    DELAYED,
    LEASED,
    SUCCEEDED,
    TASK_FINAL_STATES,
    TASK_STATE_NAMES,
    Message,
    MessageStatus,
    effective_status,
)
from runstate_statemachine.primitives.queues.requirements import RequirementsView
from runstate_statemachine.primitives.tasks import subscriptions
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.schema.types import NULL, Response, time_text

State: TypeAlias = Literal["PENDING", "RUNNING", "SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED"]


class TaskView(Response, frozen=True):
    """attempt: of the present or the last delivery; 0 before the first. holder, lease_expires_at: while it is RUNNING.

    outcome: of one that SUCCEEDED, what its worker handed back, null for nothing. outcome_reason: why it ended in any
    other way. last_error: what was said at the last attempt that failed. delayed_until: while it must not be handed out
    yet. work_limit: the name of the limit that it takes a slot of. requirements: absent of one that needs what its
    mailbox says. subscribers: how many there are. ended_at: when its end was written down.
    """

    id: str
    task_key: str
    scope_id: str
    mailbox_id: str
    message_id: str
    state: State
    attempt: int
    priority: int
    subscribers: int
    created_at: str
    deadline: str | None
    holder: str | UnsetType = UNSET
    lease_expires_at: str | UnsetType = UNSET
    delayed_until: str | UnsetType = UNSET
    work_limit: str | UnsetType = UNSET
    requirements: RequirementsView | UnsetType = UNSET
    outcome: Raw | UnsetType = UNSET
    outcome_reason: str | UnsetType = UNSET
    last_error: str | UnsetType = UNSET
    ended_at: str | UnsetType = UNSET


class TaskAwaited(TaskView, frozen=True):
    """The same, of a task that has yet to do what the reader waits for."""


def state_of(view: View, task: Message) -> State:
    """The state of a task as it is shown."""
    return public_state(effective_status(view, task))


def public_state(ending: MessageStatus) -> State:
    """The state that is shown of a task that stands so."""
    return TASK_STATE_NAMES.get(ending.state, ending.state)  # type: ignore[return-value]


def task_view(view: View, task: Message, into: type[TaskView] = TaskView) -> TaskView:
    """A task by now."""
    ending = effective_status(view, task)
    running = task.lease if ending.state == LEASED else None
    limit = view.rows(work_limits.LIMITS).get(task.limit_id)
    ended = ending.state in TASK_FINAL_STATES
    succeeded = NULL if task.outcome is None else Raw(task.outcome)
    return into(
        id=task.task_id,
        task_key=task.key,
        scope_id=task.scope_id,
        mailbox_id=task.mailbox_id,
        message_id=task.id,
        state=public_state(ending),
        attempt=task.attempt,
        priority=task.priority,
        subscribers=subscriptions.count(view, task),
        created_at=time_text(task.created_at_ms),
        deadline=None if task.deadline_ms is None else time_text(task.deadline_ms),
        holder=UNSET if running is None else running.holder,
        lease_expires_at=UNSET if running is None else view.lease_text(running.deadline_ms),
        delayed_until=view.lease_text(task.due_ms) if ending.state == DELAYED else UNSET,
        work_limit=UNSET if limit is None else limit.name,
        requirements=UNSET if task.needs is None else requirements.requirements_view(view, task.needs),
        outcome=succeeded if ending.state == SUCCEEDED else UNSET,
        outcome_reason=ending.reason if ended and ending.reason else UNSET,
        last_error=UNSET if task.error is None else task.error,
        ended_at=UNSET if task.ended_at_ms is None else time_text(task.ended_at_ms),
    )
