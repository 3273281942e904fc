"""How the groups of a task learn that it has ended: in the same operation, so that nothing that comes after it decides
them first. Where an entry has changed very much already, they learn of it with the next one; whoever looks at a member
before that lets its group know.
"""

from __future__ import annotations

from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.groups import members as group_members
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.members import MEMBERS, Member
from runstate_statemachine.primitives.groups.state import FINALIZED, Group
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.records import TASK_FINAL_STATES, Message, effective_status
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Table

CHANGES_MAX = 8_192  # of records, in an entry in which groups are told of ends at once


class PendingNotification(Record, frozen=True):
    """A task has ended that groups behind `after` have yet to be told of. at_ms: lease time."""

    task_id: str
    space: str
    state: str
    after: str
    at_ms: int


def _task_ended(context: Context, task: Message) -> None:
    after = ""
    for member in list(group_members.awaiting(context, task.task_id)):
        if len(context.store.changes) > CHANGES_MAX:
            telling = PendingNotification(task.task_id, task.space, task.state, after, context.lease_now_ms)
            context.rows(NOTIFICATIONS).put(telling)
            return
        groups.record_task_end(context, member, task.state)
        after = member.group_id


def _notify(context: Context, telling: PendingNotification) -> None:
    for member in list(group_members.awaiting(context, telling.task_id, after=telling.after)):
        groups.record_task_end(context, member, telling.state)
    context.rows(NOTIFICATIONS).delete(telling.task_id)


def final_state(context: Context, group: Group, member: Member) -> str:
    """The state in which a member has ended by now, "" while it has not; an undecided group knows it from here on.

    Raises NOT_FOUND when the task is known no more, and the group never learnt how it ended.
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
