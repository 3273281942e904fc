"""API operations that create, fill, close and read task groups, and that accept or reject results.

Adding an existing member succeeds in any group state, so retries are idempotent. Adding a new member fails with the
parent run's error if that run has ended, and with CONFLICT if the group is closed for any other reason. The end of the
gate is never reported with a run error code, because clients would stop their own run in response.

Each member gets one verdict. Repeating it succeeds, and the opposite verdict fails with CONFLICT. A task that did not
succeed is rejected automatically.
"""

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, Literal, TypeAlias

from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation, query
from runstate_statemachine.core.steps import ITEMS_MAX
from runstate_statemachine.primitives.groups import members as group_members
from runstate_statemachine.primitives.groups import notifications, recursion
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
from runstate_statemachine.primitives.queues.records import SUCCEEDED, Message
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.tasks import bulk
from runstate_statemachine.primitives.tasks import submission as task_submission
from runstate_statemachine.primitives.tasks.history_handlers import Number
from runstate_statemachine.primitives.tasks.submission import NewTask
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.errors import (
    BACKLOG_FULL,
    CONFLICT,
    DEADLINE_EXCEEDED,
    DEADLOCK,
    NOT_FOUND,
    RESOURCE_EXHAUSTED,
    SCOPE_CANCELLED,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import (
    Id,
    Key,
    Name,
    Payload,
    Request,
    Response,
    Time,
    TtlMs,
    WaitMs,
    time_ms,
    time_text,
)
from runstate_statemachine.store.tables import Topic

Condition: TypeAlias = Literal["FIRST_ACCEPTED", "N_ACCEPTED", "ALL_TERMINAL"]
State: TypeAlias = Literal["OPEN", "SEALED", "FINALIZED"]


class GroupView(Response, frozen=True):
    """A task group.

    `outcome` is SUCCEEDED or FAILED, or null until the group is finalized. After that, `accepted` and `rejected` no
    longer change. `pending` counts the members that have not ended, and is absent once the group is finalized.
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
    name: str | UnsetType = UNSET


def group_view(view: View, group: Group) -> GroupView:
    status, counts = effective_status(view, group), group_members.counts(view, group.id)
    return GroupView(
        id=group.id,
        scope_id=group.scope_id,
        parent_scope_id=group.parent_id,
        mailbox_id=group.mailbox_id,
        state=status.state,  # type: ignore[arg-type]
        condition=group.condition,  # type: ignore[arg-type]
        threshold=group.threshold,
        expected_members=group.expected,
        members=counts.members,
        accepted=counts.accepted,
        rejected=counts.rejected,
        outcome=status.outcome or None,
        outcome_reason=status.reason or None,
        deadline=None if group.deadline_ms is None else time_text(group.deadline_ms),
        created_at=time_text(group.created_at_ms),
        pending=UNSET if status.state == FINALIZED else counts.members - counts.ended,
        name=group.name,
    )


MemberCount: TypeAlias = Annotated[int, Meta(ge=1, le=MEMBERS_MAX)]


class CreateGroup(Request, frozen=True):
    mailbox_id: Id
    condition: Condition
    threshold: MemberCount | None = None
    expected_members: MemberCount | None = None
    deadline: Time | None = None
    parent_scope_id: Id | None = None
    caller_task_id: Id | None = None
    ttl_ms: TtlMs | None = None
    name: Name | None = None
    fingerprint: Name | None = None
    owner_key: Key | None = None
    owner_id: Id | None = None
    cancel_with_owner: bool = False
    owner_step: Number | None = None
    cancel_with_step: bool = False
    owner_only: bool = False


class SubmitToGroup(NewTask, frozen=True, kw_only=True):
    group_id: Id
    input: Payload


class SubmitManyToGroup(Request, frozen=True):
    group_id: Id
    tasks: Annotated[list[NewTask], Meta(min_length=1, max_length=ITEMS_MAX)]


class JoinGroup(Request, frozen=True):
    group_id: Id
    task_id: Id


class OneGroup(Request, frozen=True):
    group_id: Id


class GetGroup(Request, frozen=True):
    group_id: Id
    wait_ms: WaitMs = 0


class GroupCreated(Response, frozen=True):
    """A task group. `scopeId` is the group's own run, in which its tasks are submitted.

    `created` is present for a named group, and is false if it already existed. `ownerKey` is its creator's.
    """

    group_id: str
    scope_id: str
    state: State
    created: bool | UnsetType = UNSET
    owner_key: str | UnsetType = UNSET


class GroupSubmitted(Response, frozen=True):
    """A task submitted to a group. `created` is false if the task already existed."""

    task_id: str
    created: bool


class GroupSubmittedMany(Response, frozen=True):
    """The tasks that were submitted to a group: a prefix of the request's, in the same order."""

    tasks: list[GroupSubmitted]


# ---------------------------------------------------------------------- creation


@operation(
    "groups.create",
    "POST /task-groups",
    drains=False,
    audit=Audit.NONE,
    statuses=(200, 201),
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("scope.created", "group.created"),
    later_fields={
        "caller_task_id": 2,
        "ttl_ms": 3,
        "name": 3,
        "fingerprint": 3,
        "owner_key": 4,
        "owner_id": 4,
        "cancel_with_owner": 6,
        "owner_step": 8,
        "cancel_with_step": 8,
        "owner_only": 9,
    },
)
def create(context: Context, request: CreateGroup) -> GroupCreated:
    """Create a task group, with its own run for its tasks.

    `threshold` is the number of accepted results that N_ACCEPTED requires. The group closes automatically when it has
    `expectedMembers` members. Its run is a child of `parentScopeId`, or a root if that is omitted. A deadline in the
    past finalizes the group immediately. Fails with CONFLICT if the parent has reached its limit of active children.

    A handler that will wait for all members passes its own task as `callerTaskId`, so that endless recursion fails.
    With `ttlMs`, the group and its run are purged 15 minutes after that time has passed since its finalization, unless
    one of its tasks has failed.

    If the parent already has a group with this `name`, in any state, the response is that group. Fails with CONFLICT if
    its queue, condition, threshold, expected members or `fingerprint` differ.

    With a `name`, a handler passes its task's `taskKey` and `originId` as `ownerKey` and `ownerId`. If the group of
    that name has the same `ownerKey` but another `ownerId`, the handler gets a group of its own. With `ownerOnly`, it
    does so if the group has any other owner.

    With `cancelWithOwner`, the members are cancelled as with `byGroup` when that task is cancelled or expires, or fails
    in a queue whose `onFailure` is UNDO. That continues with the groups of members that have already ended. Such a
    queue implies the option, and its hook's job frees the group's name when it ends.

    `ownerStep` is the number of the only step of that task's history that needs the group. Once a retry has discarded
    that step, the members that the group has cancelled take no more messages. With `cancelWithStep`, that retry also
    cancels the members, as `cancelWithOwner` does, and closes the group to new and reopened ones. With both options,
    the task's success cancels the members too, unless the group is finalized.
    """
    _validate_threshold(request)
    owner = _owner(request)
    parent = None if request.parent_scope_id is None else runs.require_active(context, request.parent_scope_id)
    if request.name is not None:
        if parent is None:
            raise ApiError(VALIDATION_FAILED, "name: requires parentScopeId")
        existing = groups.find_by_name(context, parent.id, request.name, owner, owner_only=request.owner_only)
        if existing is not None:
            _require_same(existing, request)
            _link_to_owner(context, existing, owner, request)  # it may have been imported, or come from old data
            return _created(context, existing, False)
    elif request.fingerprint is not None:
        raise ApiError(VALIDATION_FAILED, "fingerprint: requires name")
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
        caller_id=request.caller_task_id,
        ttl_ms=request.ttl_ms,
        name=request.name,
        fingerprint=request.fingerprint,
        owner=owner,
    )
    _link_to_owner(context, group, owner, request)
    context.mark_created()
    return _created(context, group, request.name is not None or UNSET)


def _link_to_owner(context: Context, group: Group, owner: groups.Owner | None, request: CreateGroup) -> None:
    if request.cancel_with_owner or _can_be_undone(context, group):
        groups.cancel_with(context, group, owner)
    if request.owner_step is not None:
        groups.link_to_step(context, group.id, owner, request.owner_step, cancels=request.cancel_with_step)


def _can_be_undone(view: View, group: Group) -> bool:
    """After an undo, the owner's retry sends new members, so the old ones must not go on."""
    creator = groups.find_creator(view, group) if view.feature_level >= 9 and group.owner_id else None
    return creator is not None and view.rows(QUEUES)[creator.mailbox_id].on_failure == queues.UNDO


def _created(view: View, group: Group, created: bool | UnsetType) -> GroupCreated:
    return GroupCreated(group.id, group.scope_id, effective_status(view, group).state, created, group.owner_key)  # type: ignore[arg-type]


def _owner(request: CreateGroup) -> groups.Owner | None:
    if request.cancel_with_step and request.owner_step is None:
        raise ApiError(VALIDATION_FAILED, "cancelWithStep: requires ownerStep")
    if request.owner_key is None and request.owner_id is None:
        if request.owner_step is not None:
            raise ApiError(VALIDATION_FAILED, "ownerStep: requires ownerKey and ownerId")
        if request.cancel_with_owner:
            raise ApiError(VALIDATION_FAILED, "cancelWithOwner: requires ownerKey and ownerId")
        return None
    if request.owner_key is None or request.owner_id is None or request.name is None:
        raise ApiError(VALIDATION_FAILED, "ownerKey and ownerId: each requires the other, and name")
    return groups.Owner(request.owner_key, request.owner_id)


def _require_same(group: Group, request: CreateGroup) -> None:
    pairs = {
        "mailboxId": (group.mailbox_id, request.mailbox_id),
        "condition": (group.condition, request.condition),
        "threshold": (group.threshold, request.threshold),
        "expectedMembers": (group.expected, request.expected_members),
        "fingerprint": (group.fingerprint or None, request.fingerprint),
    }
    if differs := [field for field, (has, asked) in pairs.items() if has != asked]:
        text = f"group {group.name!r} already exists with a different {', '.join(differs)}; use another name"
        raise ApiError(CONFLICT, text, differs=differs)


def _validate_threshold(request: CreateGroup) -> None:
    threshold, expected = request.threshold, request.expected_members
    if request.condition != N_ACCEPTED:
        if threshold is not None:
            raise ApiError(VALIDATION_FAILED, f"threshold: only valid with {N_ACCEPTED}, not with {request.condition}")
    elif threshold is None:
        raise ApiError(VALIDATION_FAILED, f"threshold: required with {N_ACCEPTED}")
    elif expected is not None and threshold > expected:
        raise ApiError(VALIDATION_FAILED, f"threshold: must be at most expectedMembers ({expected}), got {threshold}")


# ---------------------------------------------------------------------- members


SUBMIT_ERRORS = (NOT_FOUND, CONFLICT, DEADLOCK, SCOPE_CANCELLED, DEADLINE_EXCEEDED, BACKLOG_FULL, RESOURCE_EXHAUSTED)
SUBMIT_EVENTS = (
    "task.submitted",
    "group.joined",
    "group.sealed",
    *dict.fromkeys((*backlog.SWEPT_EVENTS, *task_submission.ENDED_EVENTS)),
)


@operation(
    "groups.submit",
    "POST /task-groups/{groupId}/tasks",
    idempotent=True,
    drains=False,
    audit=Audit.NONE,
    statuses=(200, 201),
    errors=SUBMIT_ERRORS,
    events=SUBMIT_EVENTS,
    later_fields=task_submission.later_fields(NewTask),
)
def submit(context: Context, request: SubmitToGroup) -> GroupSubmitted:
    """Submit a task as a member of an open group.

    If the group's run already has a task with this `taskKey`, that task is used. `requirements` default to those of the
    queue. `workLimit` names a work limit of the group's run or an ancestor. Fails with CONFLICT if the group is closed,
    finalized or full, or if the key belongs to a task in another queue. Fails with DEADLOCK if the group's caller, or a
    caller of that one's group, is a running or paused task with the same key.
    """
    submitted = _submit(request.group_id, context, request)
    if submitted.created:
        context.mark_created()
    return submitted


@operation(
    "groups.submit-many",
    "POST /task-groups/{groupId}/tasks/submit-many",
    idempotent=True,
    drains=False,
    audit=Audit.NONE,
    errors=SUBMIT_ERRORS,
    events=SUBMIT_EVENTS,
    items_field="tasks",
    since=2,
    later_fields=task_submission.later_fields(NewTask, bulk=True),
)
def submit_many(context: Context, request: SubmitManyToGroup) -> GroupSubmittedMany:
    """Submit up to 256 tasks to a group, each as `POST /task-groups/{groupId}/tasks` does.

    The response can cover only the first tasks. Send the others again: they were not submitted. The operation stops
    before a task that is rejected, and fails with that task's error if it is the first.
    """
    return GroupSubmittedMany(list(bulk.run_until_rejected(context, partial(_submit, request.group_id), request.tasks)))


def _submit(group_id: str, context: Context, new: NewTask) -> GroupSubmitted:
    group = groups.find(context, group_id)
    gate, queue = context.rows(RUNS).get(group.scope_id), context.rows(QUEUES)[group.mailbox_id]
    if runs.is_hidden(context, group.scope_id):
        gate = None
    task = None if gate is None else task_submission.find_existing(context, gate, queue, new.task_key)
    if task is not None:
        if group_members.find(context, group.id, task.task_id) is None:
            _add_existing(context, group.id, task)
        return GroupSubmitted(task.task_id, created=False)
    _require_open(context, group)
    assert gate is not None, group
    recursion.require_no_cycle(context, group, new.task_key)
    lacks_parent = new.parent_id is None and context.feature_level >= 6  # a client need not name one
    if lacks_parent and (creator := groups.find_creator(context, group)) is not None:
        new = replace(new, parent_id=creator.task_id)
    task = task_submission.submit(context, gate, queue, new)  # the group stays open, because its gate stays active
    groups.add(context, group, task if task.deadline_ms is None else lifecycle.catch_up(context, task))
    return GroupSubmitted(task.task_id, created=True)


@operation(
    "groups.join",
    "POST /task-groups/{groupId}/join-task",
    idempotent=True,
    drains=False,
    audit=Audit.NONE,
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("group.joined", "group.sealed", *task_submission.ENDED_EVENTS),
)
def join(context: Context, request: JoinGroup) -> GroupView:
    """Add an existing task from any run to an open group.

    The task stays in its own run and is not cancelled with the group. Fails with CONFLICT if the group is closed,
    finalized or full, or if the task is in too many groups.
    """
    group = groups.find(context, request.group_id)
    if group_members.find(context, group.id, request.task_id) is None:
        group = _add_existing(context, group.id, lifecycle.find_task(context, request.task_id))
    return group_view(context, group)


def _add_existing(context: Context, group_id: str, task: Message) -> Group:
    task = lifecycle.catch_up(context, task)
    group = groups.find(context, group_id)  # if the task has just ended, that may have finalized the group
    _require_open(context, group)
    return groups.add(context, group, task)


def _require_open(view: View, group: Group) -> None:
    """Check that the group accepts members. If its parent run has ended, raise that run's error."""
    groups.require_not_discarded(group, "add the job")
    status = effective_status(view, group)
    if status.state == OPEN:
        return
    if group.parent_id is not None:
        runs.require_active(view, group.parent_id)
    facts: dict[str, Any] = {}
    if status.outcome:
        facts = {"outcome": status.outcome, "outcomeReason": status.reason}
    text = f"failed to add the job: group {group.id} is {status.state} and accepts no new members"
    raise ApiError(CONFLICT, text, state=status.state, **facts)


# ---------------------------------------------------------------------- closing


@operation(
    "groups.close",
    "POST /task-groups/{groupId}/close",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND,),
    events=("group.sealed", *GROUP_FINALIZED_EVENTS),
)
def close(context: Context, request: OneGroup) -> GroupView:
    """Close a group to new members.

    The group is finalized if its current members decide the outcome. A closed or finalized group is unchanged.
    """
    group = groups.catch_up(context, groups.find(context, request.group_id))
    return group_view(context, groups.seal(context, group) if group.state == OPEN else group)


@operation(
    "groups.seal",
    "POST /task-groups/{groupId}/seal",
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND, CONFLICT),
    events=("group.sealed", *GROUP_FINALIZED_EVENTS),
)
def seal(context: Context, request: OneGroup) -> GroupView:
    """Close a group to new members, failing with CONFLICT if it is already finalized."""
    group = groups.find(context, request.group_id)
    status = effective_status(context, group)
    if status.state == FINALIZED:
        text = f"failed to seal group {group.id}: it is already finalized as {status.outcome} ({status.reason})"
        raise ApiError(CONFLICT, text, outcome=status.outcome, outcomeReason=status.reason)
    return group_view(context, groups.seal(context, group) if group.state == OPEN else group)


# ---------------------------------------------------------------------- queries and verdicts


def _topics(view: View, request: GetGroup) -> Sequence[Topic]:
    return groups.topics(view, request.group_id)


@query(
    "groups.get",
    "GET /task-groups/{groupId}",
    errors=(NOT_FOUND,),
    topics=_topics,
    settled=lambda response: response.state == FINALIZED,
)
def get(view: View, request: GetGroup) -> GroupView:
    """Get a task group, waiting up to `waitMs` for it to be finalized."""
    return group_view(view, groups.find(view, request.group_id))


class VerdictRequest(Request, frozen=True):
    group_id: Id
    task_id: Id


@operation(
    "groups.accept",
    "POST /task-groups/{groupId}/tasks/{taskId}/accept",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND, CONFLICT),
    events=("group.accepted", *task_submission.ENDED_EVENTS),
)
def accept(context: Context, request: VerdictRequest) -> GroupView:
    """Accept the result of a member.

    After the group is finalized, a new verdict has no effect. Fails with CONFLICT if the task has not ended, did not
    succeed or was already rejected.
    """
    return _apply_verdict(context, request, ACCEPTED)


@operation(
    "groups.reject",
    "POST /task-groups/{groupId}/tasks/{taskId}/reject",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND, CONFLICT),
    events=task_submission.ENDED_EVENTS,
)
def reject(context: Context, request: VerdictRequest) -> GroupView:
    """Reject the result of a member.

    A task that did not succeed is rejected automatically. After the group is finalized, a new verdict has no effect.
    Fails with CONFLICT if the task has not ended or was already accepted.
    """
    return _apply_verdict(context, request, REJECTED)


def _apply_verdict(context: Context, request: VerdictRequest, verdict: str) -> GroupView:
    group = groups.catch_up(context, groups.find(context, request.group_id))
    member = group_members.find(context, group.id, request.task_id)
    if member is None:
        raise ApiError(NOT_FOUND, f"task {request.task_id!r} is not a member of group {group.id}")
    ended = notifications.final_state(context, group, member)
    group, member = groups.reload(context, member)
    if not ended:
        raise ApiError(
            CONFLICT, f"task {request.task_id} has not ended; wait for its result before accepting or rejecting it"
        )
    given = member.verdict or (REJECTED if ended != SUCCEEDED else "")
    if given not in ("", verdict):
        why = "was already" if ended == SUCCEEDED else f"is {ended} and was therefore"
        text = f"task {request.task_id} {why} {given} in group {group.id}; a verdict cannot be changed"
        raise ApiError(CONFLICT, text, verdict=given, taskState=ended)
    if not given and group.state != FINALIZED:
        group = groups.record_verdict(context, group, member, verdict)
    return group_view(context, group)
