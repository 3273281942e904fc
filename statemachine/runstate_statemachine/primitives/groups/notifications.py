"""Notify a task's groups when the task ends.

Notification normally happens in the operation that ends the task, so that no later operation can finalize a group
first. If the log entry has already done too much work, it is deferred to the next entry. An
operation that needs a member's final state before then updates the group itself (`final_state`).
"""

from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.groups import members as group_members
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.members import MEMBERS, Member
from runstate_statemachine.primitives.groups.state import FINALIZED, Group
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.records import TASK_FINAL_STATES, Message, effective_status
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Table

CHANGES_MAX = 8_192  # record changes in one log entry, above which notifications are deferred
WORK_MAX = 2_048  # the same for the `Work` of one sweep or of the entry's operations


class PendingNotification(Record, frozen=True):
    """A deferred notification that a task has ended.

    Attributes:
        state: The task's final state.
        after: Groups with a greater ID have not been notified yet.
        at_ms: Lease time at which the notification is due.
    """

    task_id: str
    space: str
    state: str
    after: str
    at_ms: int


def _task_ended(context: Context, task: Message) -> None:
    store, after = context.store, ""
    for member in list(group_members.awaiting(context, task.task_id)):
        if len(store.changes) > CHANGES_MAX or (store.work.done() > WORK_MAX and context.feature_level >= 4):
            notification = PendingNotification(task.task_id, task.space, task.state, after, context.lease_now_ms)
            context.rows(NOTIFICATIONS).put(notification)
            return
        groups.record_task_end(context, member, task.state)
        after = member.group_id


def _notify(context: Context, notification: PendingNotification) -> None:
    for member in list(group_members.awaiting(context, notification.task_id, after=notification.after)):
        groups.record_task_end(context, member, notification.state)
    context.rows(NOTIFICATIONS).delete(notification.task_id)


def final_state(context: Context, group: Group, member: Member) -> str:
    """Return a member's final state, or "" if its task has not ended. Record it unless the group is finalized.

    Raises NOT_FOUND if the task was purged before the group recorded its state.
    """
    if member.ended:
        return member.ended
    task = lifecycle.find_task(context, member.task_id)
    if group.state == FINALIZED:
        state = effective_status(context, task).state
        return state if state in TASK_FINAL_STATES else ""
    task = lifecycle.catch_up(context, task)
    if task.state not in TASK_FINAL_STATES:
        return ""
    groups.record_task_end(context, context.rows(MEMBERS)[group.id, member.task_id], task.state)
    return task.state


NOTIFICATIONS = Table(
    "group_tellings",
    PendingNotification,
    key=lambda t: t.task_id,
    space=lambda t: t.space,
    due=(Due("groups.tell", "lease", at=lambda t: t.at_ms, run=_notify),),
)


lifecycle.on_task_ended("groups", _task_ended)
