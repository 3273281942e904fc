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
from runstate_statemachine.primitives.queues.records import TASK_ENDS, Message, seen
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Table

CHANGES_MAX = 8_192  # of records, in an entry in which groups are told of ends at once


class Telling(Record, frozen=True):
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
            telling = Telling(task.task_id, task.space, task.state, after, context.lease_now_ms)
            context.rows(TELLINGS).put(telling)
            return
        groups.note_end(context, member, task.state)
        after = member.group_id


def _tell(context: Context, telling: Telling) -> None:
    for member in list(group_members.awaiting(context, telling.task_id, after=telling.after)):
        groups.note_end(context, member, telling.state)
    context.rows(TELLINGS).delete(telling.task_id)


def end_of(context: Context, group: Group, member: Member) -> str:
    """The state in which a member has ended by now, "" while it has not; an undecided group knows it from here on.

    Raises NOT_FOUND when the task is known no more, and the group never learnt how it ended.
    """
    if member.ended:
        return member.ended
    task = lifecycle.find_task(context, member.task_id)
    if group.state == FINALIZED:
        state = seen(context, task).state
        return state if state in TASK_ENDS else ""
    task = lifecycle.catch_up(context, task)
    if task.state not in TASK_ENDS:
        return ""
    groups.note_end(context, context.rows(MEMBERS)[group.id, member.task_id], task.state)
    return task.state


TELLINGS = Table(
    "group_tellings",
    Telling,
    key=lambda t: t.task_id,
    space=lambda t: t.space,
    due=(Due("groups.tell", "lease", at=lambda t: t.at_ms, run=_tell),),
)


lifecycle.when_task_ended("groups", _task_ended)
