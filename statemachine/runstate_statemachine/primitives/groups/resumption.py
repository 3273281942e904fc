"""Decide whether a task that has ended can still use a message, because a retry can resume it."""

from msgspec import UNSET

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.state import ALL_ENDED, FINALIZED, UNREACHABLE, Group
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    CANCELLED,
    FAILED,
    GROUP_FINALIZED,
    UNSETTLED,
    Message,
    cancellation_reason,
    effective_status,
)
from runstate_statemachine.primitives.tasks import hooks, retries, task_histories

OWNERS_MAX = 128  # generations of the tasks above a cancelled member that one request reads


def can_run_again(view: View, task: Message, after: tuple[str, ...] = (FAILED, CANCELLED)) -> bool:
    """Return whether a task that has ended can be resumed, by the retry of a task in one of the states `after`."""
    if task.retried_as is not UNSET or hooks.starts_over(view, task):
        return False
    if view.feature_level >= 7 and _is_cancelled_by_group(view, task):
        return _is_resumed_by_owner(view, task, after)
    return task.state in after and retries.obstacle(view, task) is None


def takes_answers(view: View, task: Message) -> bool:
    """Return whether the waits of a task stay open. A failure leaves them open, but a cancellation is a decision."""
    is_needed = effective_status(view, task).state in UNSETTLED and cancellation_reason(view, task) is None
    return (is_needed or can_run_again(view, task, after=(FAILED,))) and not _is_below_discarded_step(view, task)


def _is_below_discarded_step(view: View, task: Message) -> bool:
    """Return whether a retry from a step has ended a task's part of the tree.

    The cancellation alone would leave waits open: those of a task that had failed, those below it, and those below a
    running task until its handler stops.
    """
    if view.feature_level < 8:
        return False
    for _ in range(OWNERS_MAX):
        if task.state in UNSETTLED and not retries.serves_group(view, task):
            return False  # it was never a member, or someone has retried it directly
        view.search(3)
        group = groups.find_by_member(view, task)
        if group is None or not (group.cancel_with_owner or group.cancel_with_step):
            return False
        if (owner := groups.find_creator(view, group)) is None:
            return False
        if group.cancel_with_step and _has_discarded(view, owner, group):
            return True
        task = task_histories.newest_generation(view, owner)
    return False


def _is_resumed_by_owner(view: View, member: Message, after: tuple[str, ...]) -> bool:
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
        elif hooks.starts_over(view, owner):
            return False
        elif _is_cancelled_by_group(view, owner):
            owner = _find_reopener(view, owner)
        elif effective_status(view, owner).state in UNSETTLED:
            return True  # it has yet to reopen the member, or may be about to fail because it has missed a threshold
        else:
            return owner.state in after and retries.obstacle(view, owner) is None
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
    group = groups.find_by_member(view, member)
    if group is None or group.owner_id is UNSET or group.purged:
        return None
    status = groups.effective_status(view, group)
    if status.state == FINALIZED and status.reason not in (ALL_ENDED, UNREACHABLE):  # it has enough, or was stopped
        return None
    if not retries.can_retry_in(view, member.scope_id) or retries.is_past_deadline(view, member):
        return None
    owner = groups.find_creator(view, group)
    return None if owner is None or _has_discarded(view, owner, group) else owner


def _has_discarded(view: View, owner: Message, group: Group) -> bool:
    """Return whether a retry has discarded the step that needed a group, so that no replay joins it again."""
    if group.owner_step is UNSET:
        return False
    history = histories.find(view, task_histories.newest_generation(view, owner).history_id)
    step = None if history is None else histories.find_record(view, history, group.owner_step)
    return step is not None and step.discarded is True
