"""The calls of the API on task groups: make, submit and join members, close, look, wait. The rules are in `groups`,
verdicts in `group_verdicts`.

What is a member already is one whatever the state of the group, so a repeat is answered as the first time. A new one is
refused by the end of the run above the group first, and by anything else that closed the group as CONFLICT: the codes
of an ended run would end the caller's own run, and of that the gate is none.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, TypeAlias

from msgspec import Meta

from statemachine import backlog, group_members, groups, mailboxes, messages, new_runs, scopes, tasks
from statemachine.context import Context, View
from statemachine.declare import operation, query
from statemachine.errors import (
    BACKLOG_FULL,
    CONFLICT,
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    RESOURCE_EXHAUSTED,
    SCOPE_CANCELLED,
    VALIDATION_FAILED,
    Refused,
)
from statemachine.group_records import FINALIZED, N_ACCEPTED, OPEN, Group, seen
from statemachine.group_views import Condition, GroupView, State, group_view
from statemachine.groups import MEMBERS_MAX
from statemachine.mailboxes import MAILBOXES
from statemachine.messages import DECIDED
from statemachine.requirements import LATER_FIELDS, Requirements
from statemachine.scopes import SCOPES
from statemachine.store import Topic
from statemachine.types import (
    Answer,
    DelaySeconds,
    Id,
    Key,
    Name,
    Payload,
    Priority,
    Request,
    Time,
    WaitMs,
    time_ms,
)

Many: TypeAlias = Annotated[int, Meta(ge=1, le=MEMBERS_MAX)]


class CreateGroup(Request, frozen=True):
    """threshold: for N_ACCEPTED alone, how many. expected_members: how many seal it. parent_scope_id: the run above it;
    the group's own run is a root without one.
    """

    mailbox_id: Id
    condition: Condition
    threshold: Many | None = None
    expected_members: Many | None = None
    deadline: Time | None = None
    parent_scope_id: Id | None = None


class SubmitToGroup(Request, frozen=True):
    """requirements: those of the mailbox when absent. work_limit: by its name, from the group's run upward."""

    group_id: Id
    task_key: Key
    input: Payload
    deadline: Time | None = None
    requirements: Requirements | None = None
    work_limit: Name | None = None
    priority: Priority = 0
    delay_seconds: DelaySeconds = 0


class JoinGroup(Request, frozen=True):
    group_id: Id
    task_id: Id


class OneGroup(Request, frozen=True):
    group_id: Id


class GetGroup(Request, frozen=True):
    """wait_ms: how long to wait for the decision."""

    group_id: Id
    wait_ms: WaitMs = 0


class GroupCreated(Answer, frozen=True):
    """scope_id: of the run in which its tasks are submitted."""

    group_id: str
    scope_id: str
    state: State


class GroupSubmitted(Answer, frozen=True):
    """created: false for a task that was there."""

    task_id: str
    created: bool


# ---------------------------------------------------------------------- making


@operation(
    "groups.create",
    "POST /task-groups",
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("scope.created", "group.created"),
)
def create(context: Context, request: CreateGroup) -> GroupCreated:
    """Make a task group, with a run of its own for its tasks.

    A deadline that has passed already decides it at once. CONFLICT: the run above has as many active children as it
    may.
    """
    _require_sound(request)
    parent = None if request.parent_scope_id is None else scopes.require_active(context, request.parent_scope_id)
    if parent is not None:
        new_runs.require_place(context, parent, "parentScopeId")
    group = groups.create(
        context,
        parent,
        mailboxes.find(context, request.mailbox_id),
        request.condition,
        threshold=request.threshold,
        expected=request.expected_members,
        deadline_ms=None if request.deadline is None else time_ms(request.deadline),
    )
    context.mark_created()
    return GroupCreated(group.id, group.scope_id, seen(context, group).state)  # type: ignore[arg-type]


def _require_sound(request: CreateGroup) -> None:
    threshold, expected = request.threshold, request.expected_members
    if request.condition != N_ACCEPTED:
        if threshold is not None:
            raise Refused(VALIDATION_FAILED, f"threshold: is for {N_ACCEPTED} alone, not for {request.condition}")
    elif threshold is None:
        raise Refused(VALIDATION_FAILED, f"threshold: is required for {N_ACCEPTED}")
    elif expected is not None and threshold > expected:
        raise Refused(VALIDATION_FAILED, f"threshold: must be at most expectedMembers, {expected}, and is {threshold}")


# ---------------------------------------------------------------------- members


@operation(
    "groups.submit",
    "POST /task-groups/{groupId}/tasks",
    repeatable=True,
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED, BACKLOG_FULL, RESOURCE_EXHAUSTED),
    events=(
        "task.submitted",
        "group.joined",
        "group.sealed",
        *dict.fromkeys((*backlog.SWEPT_EVENTS, *tasks.ENDED_EVENTS)),
    ),
    later_fields=LATER_FIELDS,
)
def submit(context: Context, request: SubmitToGroup) -> GroupSubmitted:
    """Submit a task as a member of an open group. A key that the group's run has already is that task.

    CONFLICT: the group is closed or decided, or has as many members as it may, or the key is of a task of another
    mailbox.
    """
    group = groups.find(context, request.group_id)
    gate, mailbox = context.rows(SCOPES).get(group.scope_id), context.rows(MAILBOXES)[group.mailbox_id]
    task = None if gate is None else tasks.joined(context, gate, mailbox, request.task_key)
    if task is not None and group_members.find(context, group.id, task.task_id) is not None:
        return GroupSubmitted(task.task_id, created=False)
    created = task is None
    if task is None:
        _require_open(context, group.id)
        assert gate is not None, group
        task = tasks.submit(
            context,
            gate,
            mailbox,
            request.task_key,
            bytes(request.input),
            deadline_ms=None if request.deadline is None else time_ms(request.deadline),
            wanted=request.requirements,
            work_limit=request.work_limit,
            priority=request.priority,
            delay_seconds=request.delay_seconds,
        )
        context.mark_created()
    task = messages.catch_up(context, task)
    groups.add(context, _require_open(context, group.id), task)
    return GroupSubmitted(task.task_id, created)


@operation(
    "groups.join",
    "POST /task-groups/{groupId}/join-task",
    repeatable=True,
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("group.joined", "group.sealed", *tasks.ENDED_EVENTS),
)
def join(context: Context, request: JoinGroup) -> GroupView:
    """Make a task of any run a member of an open group. It stays where it is, whatever becomes of the group.

    CONFLICT: the group is closed or decided, or has as many members as it may, or the task is in too many groups.
    """
    group = groups.find(context, request.group_id)
    if group_members.find(context, group.id, request.task_id) is None:
        task = messages.catch_up(context, messages.find_task(context, request.task_id))
        group = groups.add(context, _require_open(context, group.id), task)
    return group_view(context, group)


def _require_open(context: Context, group_id: str) -> Group:
    """The group as it is by now, if it takes new members: the end of a task may have decided it."""
    group = groups.find(context, group_id)
    if group.parent_id is not None:
        scopes.require_active(context, group.parent_id)
    standing = seen(context, group)
    if standing.state != OPEN:
        facts: dict[str, Any] = {}
        if standing.outcome:
            facts = {"outcome": standing.outcome, "outcomeReason": standing.reason}
        text = f"group {group.id} is {standing.state} and takes no new members"
        raise Refused(CONFLICT, text, state=standing.state, **facts)
    return group


# ---------------------------------------------------------------------- closing


@operation(
    "groups.close",
    "POST /task-groups/{groupId}/close",
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND,),
    events=("group.sealed", *DECIDED),
)
def close(context: Context, request: OneGroup) -> GroupView:
    """Let no more members in, and decide the group if those that are in it say so. A closed one stays as it is."""
    group = groups.catch_up(context, groups.find(context, request.group_id))
    return group_view(context, groups.seal(context, group) if group.state == OPEN else group)


@operation(
    "groups.seal",
    "POST /task-groups/{groupId}/seal",
    urgent=True,
    errors=(NOT_FOUND, CONFLICT),
    events=("group.sealed", *DECIDED),
)
def seal(context: Context, request: OneGroup) -> GroupView:
    """Close a group; CONFLICT for one that is decided."""
    group = groups.find(context, request.group_id)
    standing = seen(context, group)
    if standing.state == FINALIZED:
        text = f"group {group.id} is decided: {standing.outcome} ({standing.reason})"
        raise Refused(CONFLICT, text, outcome=standing.outcome, outcomeReason=standing.reason)
    return group_view(context, groups.seal(context, group) if group.state == OPEN else group)


# ---------------------------------------------------------------------- looking


def _topics(view: View, request: GetGroup) -> Sequence[Topic]:
    return groups.topics(view, request.group_id)


@query(
    "groups.get",
    "GET /task-groups/{groupId}",
    errors=(NOT_FOUND,),
    topics=_topics,
    settled=lambda answer: answer.state == FINALIZED,
)
def get(view: View, request: GetGroup) -> GroupView:
    """A task group as it is. Waits until it is decided."""
    return group_view(view, groups.find(view, request.group_id))
