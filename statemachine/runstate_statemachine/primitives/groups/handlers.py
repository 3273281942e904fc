"""The calls of the API on task groups: make, submit and join members, close, look, wait. The rules are in `groups`,
verdicts in `group_verdicts`.

What is a member already is one whatever the state of the group, so a repeat is answered as the first time. A new one is
refused by the end of the run above the group first, and by anything else that closed the group as CONFLICT: the codes
of an ended run would end the caller's own run, and of that the gate is none.

The calls of the API that judge members of a task group: accept the result of one, or reject it.

A verdict is given once; its repeat is answered as the first time, its opposite refused. What ended without a result is
rejected by that.

A task group as readers see it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal, TypeAlias

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import operation, query
from runstate_statemachine.primitives.groups import members as group_members
from runstate_statemachine.primitives.groups import notifications
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.members import ACCEPTED, REJECTED
from runstate_statemachine.primitives.groups.state import (
    FINALIZED,
    MEMBERS_MAX,
    N_ACCEPTED,
    OPEN,
    Group,
    effective_status,
)
from runstate_statemachine.primitives.queues import backlog, lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import GROUP_FINALIZED_EVENTS
from runstate_statemachine.primitives.queues.records import SUCCEEDED
from runstate_statemachine.primitives.queues.requirements import LATER_FIELDS, Requirements
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.tasks import submission as task_submission
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.errors import (
    BACKLOG_FULL,
    CONFLICT,
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    RESOURCE_EXHAUSTED,
    SCOPE_CANCELLED,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import (
    DelaySeconds,
    Id,
    Key,
    Name,
    Payload,
    Priority,
    Request,
    Response,
    Time,
    WaitMs,
    time_ms,
    time_text,
)
from runstate_statemachine.store.tables import Topic

Condition: TypeAlias = Literal["FIRST_ACCEPTED", "N_ACCEPTED", "ALL_TERMINAL"]
State: TypeAlias = Literal["OPEN", "SEALED", "FINALIZED"]


class GroupView(Response, frozen=True):
    """outcome: SUCCEEDED or FAILED, null until it is decided. accepted, rejected: once it is decided, those by which it
    was. pending: members that have not ended; absent once it is decided.
    """

    id: str
    scope_id: str
    parent_scope_id: str | None
    mailbox_id: str
    state: State
    condition: Condition
    threshold: int | None
    expected_members: int | None
    members: int
    accepted: int
    rejected: int
    outcome: str | None
    outcome_reason: str | None
    deadline: str | None
    created_at: str
    pending: int | UnsetType = UNSET


def group_view(view: View, group: Group) -> GroupView:
    standing, there = effective_status(view, group), group_members.counts(view, group.id)
    return GroupView(
        id=group.id,
        scope_id=group.scope_id,
        parent_scope_id=group.parent_id,
        mailbox_id=group.mailbox_id,
        state=standing.state,  # type: ignore[arg-type]
        condition=group.condition,  # type: ignore[arg-type]
        threshold=group.threshold,
        expected_members=group.expected,
        members=there.members,
        accepted=there.accepted,
        rejected=there.rejected,
        outcome=standing.outcome or None,
        outcome_reason=standing.reason or None,
        deadline=None if group.deadline_ms is None else time_text(group.deadline_ms),
        created_at=time_text(group.created_at_ms),
        pending=UNSET if standing.state == FINALIZED else there.members - there.ended,
    )


MemberCount: TypeAlias = Annotated[int, Meta(ge=1, le=MEMBERS_MAX)]


class CreateGroup(Request, frozen=True):
    """threshold: for N_ACCEPTED alone, how many. expected_members: how many seal it. parent_scope_id: the run above it;
    the group's own run is a root without one.
    """

    mailbox_id: Id
    condition: Condition
    threshold: MemberCount | None = None
    expected_members: MemberCount | None = None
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


class GroupCreated(Response, frozen=True):
    """scope_id: of the run in which its tasks are submitted."""

    group_id: str
    scope_id: str
    state: State


class GroupSubmitted(Response, frozen=True):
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
    _validate_threshold(request)
    parent = None if request.parent_scope_id is None else runs.require_active(context, request.parent_scope_id)
    if parent is not None:
        runs.require_child_allowed(context, parent, "parentScopeId")
    group = groups.create(
        context,
        parent,
        queues.find(context, request.mailbox_id),
        request.condition,
        threshold=request.threshold,
        expected=request.expected_members,
        deadline_ms=None if request.deadline is None else time_ms(request.deadline),
    )
    context.mark_created()
    return GroupCreated(group.id, group.scope_id, effective_status(context, group).state)  # type: ignore[arg-type]


def _validate_threshold(request: CreateGroup) -> None:
    threshold, expected = request.threshold, request.expected_members
    if request.condition != N_ACCEPTED:
        if threshold is not None:
            raise ApiError(VALIDATION_FAILED, f"threshold: is for {N_ACCEPTED} alone, not for {request.condition}")
    elif threshold is None:
        raise ApiError(VALIDATION_FAILED, f"threshold: is required for {N_ACCEPTED}")
    elif expected is not None and threshold > expected:
        raise ApiError(VALIDATION_FAILED, f"threshold: must be at most expectedMembers, {expected}, and is {threshold}")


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
        *dict.fromkeys((*backlog.SWEPT_EVENTS, *task_submission.ENDED_EVENTS)),
    ),
    later_fields=LATER_FIELDS,
)
def submit(context: Context, request: SubmitToGroup) -> GroupSubmitted:
    """Submit a task as a member of an open group. A key that the group's run has already is that task.

    CONFLICT: the group is closed or decided, or has as many members as it may, or the key is of a task of another
    mailbox.
    """
    group = groups.find(context, request.group_id)
    gate, mailbox = context.rows(RUNS).get(group.scope_id), context.rows(QUEUES)[group.mailbox_id]
    task = None if gate is None else task_submission.find_existing(context, gate, mailbox, request.task_key)
    if task is not None and group_members.find(context, group.id, task.task_id) is not None:
        return GroupSubmitted(task.task_id, created=False)
    created = task is None
    if task is None:
        _require_open(context, group.id)
        assert gate is not None, group
        task = task_submission.submit(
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
    task = lifecycle.catch_up(context, task)
    groups.add(context, _require_open(context, group.id), task)
    return GroupSubmitted(task.task_id, created)


@operation(
    "groups.join",
    "POST /task-groups/{groupId}/join-task",
    repeatable=True,
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("group.joined", "group.sealed", *task_submission.ENDED_EVENTS),
)
def join(context: Context, request: JoinGroup) -> GroupView:
    """Make a task of any run a member of an open group. It stays where it is, whatever becomes of the group.

    CONFLICT: the group is closed or decided, or has as many members as it may, or the task is in too many groups.
    """
    group = groups.find(context, request.group_id)
    if group_members.find(context, group.id, request.task_id) is None:
        task = lifecycle.catch_up(context, lifecycle.find_task(context, request.task_id))
        group = groups.add(context, _require_open(context, group.id), task)
    return group_view(context, group)


def _require_open(context: Context, group_id: str) -> Group:
    """The group as it is by now, if it takes new members: the end of a task may have decided it."""
    group = groups.find(context, group_id)
    if group.parent_id is not None:
        runs.require_active(context, group.parent_id)
    standing = effective_status(context, group)
    if standing.state != OPEN:
        facts: dict[str, Any] = {}
        if standing.outcome:
            facts = {"outcome": standing.outcome, "outcomeReason": standing.reason}
        text = f"group {group.id} is {standing.state} and takes no new members"
        raise ApiError(CONFLICT, text, state=standing.state, **facts)
    return group


# ---------------------------------------------------------------------- closing


@operation(
    "groups.close",
    "POST /task-groups/{groupId}/close",
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND,),
    events=("group.sealed", *GROUP_FINALIZED_EVENTS),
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
    events=("group.sealed", *GROUP_FINALIZED_EVENTS),
)
def seal(context: Context, request: OneGroup) -> GroupView:
    """Close a group; CONFLICT for one that is decided."""
    group = groups.find(context, request.group_id)
    standing = effective_status(context, group)
    if standing.state == FINALIZED:
        text = f"group {group.id} is decided: {standing.outcome} ({standing.reason})"
        raise ApiError(CONFLICT, text, outcome=standing.outcome, outcomeReason=standing.reason)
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


class VerdictRequest(Request, frozen=True):
    group_id: Id
    task_id: Id


@operation(
    "groups.accept",
    "POST /task-groups/{groupId}/tasks/{taskId}/accept",
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND, CONFLICT),
    events=("group.accepted", *task_submission.ENDED_EVENTS),
)
def accept(context: Context, request: VerdictRequest) -> GroupView:
    """Accept the result of a member. Once the group is decided a first verdict changes nothing.

    CONFLICT: the member has not ended, or did not succeed, or was rejected.
    """
    return _apply_verdict(context, request, ACCEPTED)


@operation(
    "groups.reject",
    "POST /task-groups/{groupId}/tasks/{taskId}/reject",
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND, CONFLICT),
    events=task_submission.ENDED_EVENTS,
)
def reject(context: Context, request: VerdictRequest) -> GroupView:
    """Reject the result of a member; one that did not succeed is rejected by that.

    Once the group is decided a first verdict changes nothing. CONFLICT: the member has not ended, or was accepted.
    """
    return _apply_verdict(context, request, REJECTED)


def _apply_verdict(context: Context, request: VerdictRequest, verdict: str) -> GroupView:
    group = groups.catch_up(context, groups.find(context, request.group_id))
    member = group_members.find(context, group.id, request.task_id)
    if member is None:
        raise ApiError(NOT_FOUND, f"task {request.task_id!r} is no member of group {group.id}")
    ended = notifications.final_state(context, group, member)
    group, member = groups.reload(context, member)
    if not ended:
        raise ApiError(CONFLICT, f"task {request.task_id} has not ended: there is nothing to judge yet")
    given = member.verdict or (REJECTED if ended != SUCCEEDED else "")
    if given not in ("", verdict):
        why = "was judged before and is" if ended == SUCCEEDED else f"is {ended}, and so"
        text = f"task {request.task_id} {why} {given} in group {group.id}"
        raise ApiError(CONFLICT, text, verdict=given, taskState=ended)
    if not given and group.state != FINALIZED:
        group = groups.record_verdict(context, group, member, verdict)
    return group_view(context, group)
