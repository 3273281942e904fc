"""Cancel the members of the groups that only one task needs, after that task was cancelled or has expired.

The task may be paused, or its worker may be dead, so no handler can be relied on to do this. A cancelled member can
own such groups too, so the cancellation reaches any depth.

A group outlasts its owner's timeout and its owner's failure. The cancellation therefore also continues below a member
that has already ended, or that completes although it was told to stop.

A retry from a step starts the same walk, over the groups of the steps that it discards. So does a failure that a hook
undoes, because the task's retry would send new members, and a success that leaves the group of a step undecided.
"""

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.groups.members import IN_GROUP, MEMBERS
from runstate_statemachine.primitives.groups.state import CANCELLED_WITH, CANCELLED_WITH_STEP, GROUPS, UNDECIDED_STEPS
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    CANCELLED,
    EXPIRED,
    FAILED,
    SUCCEEDED,
    UNSETTLED,
    Message,
    job_key,
    message_id_of,
)
from runstate_statemachine.primitives.tasks import hooks, retries
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table

STEP_MOVES = 128  # each visits one task, or moves on to the next member or group


class Cancellation(Record, frozen=True):
    """The position of the walk over an owner's groups, their members, and the generations of each member.

    Attributes:
        message_id: The owner's generation that has ended.
        owner: Its `job_key`.
        at_ms: The lease time of the next step.
        member_id: The task ID of the current member of `group_id`, or "" before the first.
        next_id: The message ID of that member's next generation to visit, or "".
        reached_through: The ID of the group in which another walk found the owner already ended. Only later groups are
            visited, as a member's own always are. Otherwise two ended tasks that are members of each other's groups
            would start each other's walks forever.
        discarded: The first and the last number that the owner's retry has discarded. The walk then visits only the
            groups of those steps, in their order.
        step: In such a walk, the step of `group_id`.
    """

    message_id: str
    space: str
    owner: tuple[str, str, str]
    at_ms: int
    group_id: str = ""
    member_id: str = ""
    next_id: str = ""
    reached_through: str | UnsetType = UNSET
    discarded: tuple[int, int] | UnsetType = UNSET
    step: int | UnsetType = UNSET


def has_groups_from(view: View, task: Message, step: int) -> bool:
    """Return whether a retry of a task from a step cancels the members of any group."""
    return view.rows(GROUPS).count(CANCELLED_WITH_STEP, job_key(task), (step, "")) > 0


def begin_for_steps(context: Context, task: Message, first: int, last: int) -> None:
    """Schedule the walk over the groups of the steps that the retry of a task has just discarded.

    It replaces the walk for that task's cancellation, which the retry would stop. It does not wait for the task's
    handler, because the members could take answers meanwhile. Instead it closes each group to that handler.
    """
    walk = Cancellation(task.id, task.space, job_key(task), context.lease_now_ms, discarded=(first, last))
    context.rows(CANCELLATIONS).put(walk)


def _task_ended(context: Context, task: Message) -> None:
    is_unneeded = task.unneeded and context.feature_level >= 7
    is_undone = task.state == FAILED and hooks.starts_over(context, task)
    if task.state in (CANCELLED, EXPIRED) or is_unneeded or is_undone or _leaves_group_behind(context, task):
        _begin(context, task)


def _leaves_group_behind(view: View, task: Message) -> bool:
    """A task that succeeds cannot cancel such a group itself, because an earlier attempt may have given up on it."""
    if task.state != SUCCEEDED or view.feature_level < 9:
        return False
    return view.rows(GROUPS).count(UNDECIDED_STEPS, job_key(task)) > 0


def _begin(context: Context, task: Message, reached_through: str | UnsetType = UNSET) -> None:
    """Schedule the walk over the groups of a task that has ended, if it has any."""
    if not context.rows(GROUPS).count(CANCELLED_WITH, job_key(task)):
        return
    at_ms = context.lease_now_ms
    if task.state in (CANCELLED, EXPIRED) and task.lease is not None and not (task.postponed or task.returned):
        at_ms = max(at_ms, task.lease.deadline_ms)  # a handler that still runs would reopen the members
    walk = Cancellation(task.id, task.space, job_key(task), at_ms, reached_through=reached_through)
    context.rows(CANCELLATIONS).put(walk)


def _step(context: Context, walk: Cancellation) -> None:
    owner = context.rows(MESSAGES).get(walk.message_id)
    is_needed_again = owner is not None and owner.retried_as is not UNSET and walk.discarded is UNSET
    for _ in range(STEP_MOVES):
        context.examine()
        moved = None if is_needed_again else _move(context, walk)
        if moved is None:
            context.rows(CANCELLATIONS).delete(walk.message_id)
            return
        walk = moved
    context.rows(CANCELLATIONS).put(replace(walk, at_ms=context.lease_now_ms + 1))


def _move(context: Context, walk: Cancellation) -> Cancellation | None:
    """Return the next position, or None after the last."""
    if walk.next_id:
        return replace(walk, next_id=_cancel(context, walk.next_id, walk.group_id))
    member = next(context.rows(MEMBERS).ordered(IN_GROUP, walk.group_id, walk.member_id), None)
    if member is not None:
        return replace(walk, member_id=member.task_id, next_id=message_id_of(member.task_id))
    if walk.discarded is not UNSET:
        return _close_next_group(context, walk, *walk.discarded)
    after = walk.group_id or walk.reached_through or ""
    group = next(context.rows(GROUPS).ordered(CANCELLED_WITH, walk.owner, after), None)
    return None if group is None else replace(walk, group_id=group.id, member_id="")


def _close_next_group(context: Context, walk: Cancellation, first: int, last: int) -> Cancellation | None:
    """Close the next group of a discarded step, and return the position before its members."""
    after = (walk.step or first, walk.group_id)
    group = next(context.rows(GROUPS).ordered(CANCELLED_WITH_STEP, walk.owner, after), None)
    if group is None or (group.owner_step or 0) > last:  # the new generation's own groups have later steps
        return None
    context.rows(GROUPS).put(replace(group, discarded=True))
    return replace(walk, step=group.owner_step, group_id=group.id, member_id="")


def _cancel(context: Context, message_id: str, group_id: str) -> str:
    """Cancel a task unless other callers may share it, or continue below one that has ended.

    Return the message ID of its successor, or "".
    """
    task = context.rows(MESSAGES).get(message_id)
    if task is None:
        return ""
    task = lifecycle.catch_up(context, task)
    if task.state in UNSETTLED:
        if retries.serves_group(context, task):
            lifecycle.cancel_for_group(context, task)
    elif context.feature_level >= 7 and task.retried_as is UNSET and task.id not in context.rows(CANCELLATIONS):
        # The generations of a job share their groups, so only the newest decides whether those are still needed.
        _begin(context, task, group_id)
    return task.retried_as or ""


IN_SPACE: Ordered[Cancellation] = Ordered(group=lambda c: c.space, order=lambda c: c.message_id, fixed=True)

CANCELLATIONS = Table(
    "group_cancellations",
    Cancellation,
    key=lambda c: c.message_id,
    space=lambda c: c.space,
    indexes=(IN_SPACE,),
    due=(Due("groups.cancel-members", "lease", at=lambda c: c.at_ms, run=_step),),
)

lifecycle.on_task_ended("owned_groups", _task_ended)
cleanup_hooks.register_space("group_cancellations", cleanup_hooks.delete_step(CANCELLATIONS, IN_SPACE))
