"""The operation that sends a message to a task. It is not declared with the tasks, because it reads their groups."""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.state import ALL_ENDED, BY_GATE, FINALIZED, GROUPS, UNREACHABLE
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories import waits
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    CANCELLED,
    DELAYED,
    GROUP_FINALIZED,
    LEASED,
    UNSETTLED,
    Message,
    cancellation_reason,
    effective_status,
)
from runstate_statemachine.primitives.tasks import retries, task_histories
from runstate_statemachine.primitives.tasks.history_handlers import stored_message
from runstate_statemachine.primitives.tasks.submission import ENDED_EVENTS
from runstate_statemachine.primitives.tasks.views import state_of
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, RESOURCE_EXHAUSTED, ApiError
from runstate_statemachine.schema.types import Id, Key, Name, Payload, Request, Response

OWNERS_MAX = 128  # generations of the tasks above a cancelled member that one request reads


class SendToTask(Request, frozen=True):
    task_id: Id
    topic: Name
    data: Payload
    key: Key | None = None


class SentToTask(Response, frozen=True):
    """A message in a task's history. `duplicate` is true if the topic already had a message with this key."""

    number: int
    duplicate: bool


@operation(
    "tasks.send",
    "POST /tasks/{taskId}/send",
    drains=False,
    audit=Audit.JOB,
    errors=(NOT_FOUND, CONFLICT, RESOURCE_EXHAUSTED),
    events=("task.woken", *ENDED_EVENTS),
    since=4,
)
def send(context: Context, request: SendToTask) -> SentToTask:
    """Add a message to the history of a task's newest generation.

    That ends the task's postponement if an open wait has the topic, but no other delay. Below feature level 5, every
    message wakes the task.

    If the topic has had a message with this `key`, the response is that message, even after the task has ended. A task
    that can be retried keeps the message for its retry. From feature level 7, so does a member that its group has
    cancelled, if a retry of the group's owner or of a task further up can resume it. Fails with CONFLICT for any other
    task that has ended, and with RESOURCE_EXHAUSTED if 1,000 messages are pending.
    """
    *_, task = task_histories.generations(context, lifecycle.find_task(context, request.task_id))
    known = histories.find(context, task.history_id)
    if known is not None and (number := task_histories.find_key(context, known, request.topic, request.key)):
        return SentToTask(number, duplicate=True)
    task = lifecycle.catch_up(context, task)
    if task.state not in UNSETTLED and not _can_run_again(context, task):
        state = state_of(context, task)
        text = f"failed to send to job {task.task_id}: it is {state} and will not run again; submit a new job"
        raise ApiError(CONFLICT, text, state=state)
    history = task_histories.find_or_new(context, task)
    message = stored_message(history, request.topic, request.key, context.wall_now_ms, bytes(request.data))
    history = histories.add_message(context, history, message)
    task = task_histories.store(context, task, history)
    if context.feature_level < 5 or (_is_paused(task) and waits.is_awaited(context, history, {message.topic})):
        lifecycle.wake(context, task)
    elif task.state == LEASED and task.first_arrival is UNSET:  # its postponement then checks the messages
        context.rows(lifecycle.MESSAGES).put(replace(task, first_arrival=message.number))
    return SentToTask(message.number, duplicate=False)


def _is_paused(task: Message) -> bool:
    """Return whether a task has a delay that is no backoff. An imported one is delayed without an attempt."""
    return task.state == DELAYED and bool(task.postponed or not task.attempt)


def _can_run_again(view: View, task: Message) -> bool:
    """Return whether a task that has ended can get a successor."""
    if task.retried_as is not UNSET:
        return False
    if view.feature_level >= 7 and _is_cancelled_by_group(view, task):
        return _is_resumed_by_owner(view, task)
    return retries.obstacle(view, task) is None


def _is_resumed_by_owner(view: View, member: Message) -> bool:
    """Return whether a retry of the member's owner, or of a task further up, can resume it.

    Where the answer would take too many reads, it is yes. An unread message does no harm, but a job can wait forever
    for one that was refused.
    """
    owner = _find_reopener(view, member)
    for _ in range(OWNERS_MAX):
        if owner is None:
            return False
        view.search()
        if owner.retried_as is not UNSET:
            owner = view.rows(MESSAGES).get(owner.retried_as)
        elif _is_cancelled_by_group(view, owner):
            owner = _find_reopener(view, owner)
        elif effective_status(view, owner).state in UNSETTLED:
            return True  # it has yet to reopen the member, or may be about to fail because it has missed a threshold
        else:
            return retries.obstacle(view, owner) is None
    return True


def _is_cancelled_by_group(view: View, task: Message) -> bool:
    """A running task counts once it has been told to stop, because its handler cancels its own members at once."""
    status = effective_status(view, task)
    if status.state in UNSETTLED:
        return cancellation_reason(view, task) == GROUP_FINALIZED
    return (status.state, status.reason) == (CANCELLED, GROUP_FINALIZED)


def _find_reopener(view: View, member: Message) -> Message | None:
    """Return a generation of the owner of a member's group, unless that owner could not reopen the member."""
    view.search(3)
    first = view.rows(MESSAGES).get(member.family_id)  # a resent member is no longer in its group's run
    group = None if first is None else view.rows(GROUPS).find(BY_GATE, first.scope_id)
    if group is None or group.owner_id is UNSET or group.purged:
        return None
    status = groups.effective_status(view, group)
    if status.state == FINALIZED and status.reason not in (ALL_ENDED, UNREACHABLE):  # it has enough, or was stopped
        return None
    if not retries.can_retry_in(view, member.scope_id) or retries.is_past_deadline(view, member):
        return None
    return groups.find_creator(view, group)
