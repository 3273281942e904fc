"""The operation that postpones a delivery. It is not declared with the queues, because it can name groups."""

from itertools import islice
from typing import Annotated, NamedTuple

from msgspec import UNSET, Meta

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.groups import members
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.groups.handlers import MemberCount
from runstate_statemachine.primitives.job_waits import state as job_waits
from runstate_statemachine.primitives.job_waits.state import ENDED, RETRIED, WAITS_MAX, JobWait
from runstate_statemachine.primitives.queues import deliveries, lifecycle
from runstate_statemachine.primitives.queues.lifecycle import TASK_END_GROUP_EVENTS
from runstate_statemachine.primitives.queues.operations import message_handlers
from runstate_statemachine.primitives.queues.operations.message_handlers import RELEASE_EVENTS, MessageSettled
from runstate_statemachine.primitives.queues.records import UNSETTLED, Message, effective_status
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import STALE_CLAIM, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Id, Request, Token


class AwaitedTarget(Request, frozen=True):
    """A task or a group for which a postponed task waits."""

    task_id: Id | None = None
    group_id: Id | None = None
    min_ended: Annotated[MemberCount, Meta(description="With `groupId`: how many members must end.")] | None = None
    suspected: Annotated[bool, Meta(description="The task may be able to continue without this target.")] = False
    keep_only: Annotated[bool, Meta(description="Keep the target's results, but do not wake the task.")] = False
    followed_task_ids: (
        Annotated[list[Id], Meta(max_length=WAITS_MAX, description="Further tasks to keep. Only a retry of one wakes.")]
        | None
    ) = None


class PostponeMessage(Request, frozen=True):
    message_id: Id
    token: Token
    delay_ms: Annotated[int, Meta(ge=0, le=31_536_000_000)]
    waits: Annotated[list[AwaitedTarget], Meta(max_length=WAITS_MAX)] | None = None


class _Target(NamedTuple):
    id: str
    progress: int
    keeps: tuple[str, ...]


@operation(
    "messages.postpone",
    "POST /messages/{messageId}/postpone",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM,),
    events=(
        "message.postponed",
        "message.cancelled",
        "task.postponed",
        "task.cancelled",
        *RELEASE_EVENTS,
        *TASK_END_GROUP_EVENTS,
    ),
    since=3,
    later_fields={"waits": 6, "waits.followedTaskIds": 7},
)
def postpone(context: Context, request: PostponeMessage) -> MessageSettled:
    """Return a message or task to its queue for `delayMs`, without using an attempt.

    Its resources are released as by a nack. A task is ready at once if it was woken during this delivery, or was sent
    a message that is still pending and that an open wait of its history can receive.

    A task's delay also ends when one of its `waits` does: a task ends, or a group is finalized or has `minEnded` ended
    members. There is no delay if that has already happened, or if the target does not exist. The targets and their
    results are kept until the task ends or passes another list.

    The delay also ends when one of the `followedTaskIds` is retried, but not when it ends. Those that are unfinished
    appear in the task's `waitsFor`. Only the first 256 of all waits together count.
    """
    later = () if request.waits is None else (request.waits,)  # stored digests must not change
    digest = message_handlers.request_digest("postpone", request.delay_ms, *later)
    message = message_handlers.find_by_token(context, request.message_id, request.token)
    if not message_handlers.is_retry(context, message, digest):
        message = message_handlers.find_leased(context, request.message_id, request.token)
        is_ready = False
        if request.waits is not None:
            is_ready = _store_waits(context, message, request.waits)
        message = deliveries.postpone(context, message, 0 if is_ready else request.delay_ms, digest)
    return message_handlers.settled_response(message)


def _store_waits(context: Context, parent: Message, items: list[AwaitedTarget]) -> bool:
    """Replace the waits of a task, and return whether one of them is already over."""
    if not parent.task:
        raise ApiError(VALIDATION_FAILED, "waits: only a task can wait for others; omit it for a plain message")
    context.search(job_waits.count(context, parent.id))
    waits = []
    is_ready = False
    followed = (
        AwaitedTarget(task_id=task_id, suspected=True, keep_only=item.keep_only)
        for item in items
        for task_id in item.followed_task_ids or ()
    )
    for position, item in enumerate([*items, *islice(followed, WAITS_MAX)]):
        if (item.task_id is None) == (item.group_id is None) or (item.task_id and item.min_ended):
            raise ApiError(VALIDATION_FAILED, "waits: each needs either taskId, or groupId with an optional minEnded")
        target = _find_target(context, item)
        context.search(1 if target is None else len(target.keeps))
        is_followed = position >= len(items)
        wakes_at = RETRIED if is_followed else item.min_ended or ENDED
        # A followed task that is gone can never be retried, so a wake for it would recur at every postponement.
        is_over = not is_followed if target is None else target.progress >= wakes_at
        is_ready |= is_over and not item.keep_only
        if target is not None:
            wait = JobWait(
                parent_id=parent.id,
                position=position,
                space=parent.space,
                delivery=parent.last_lease_generation,
                target_id=target.id,
                is_group=item.group_id is not None,
                wakes_at=None if is_over or item.keep_only else wakes_at,
                is_certain=not item.suspected,
                keeps=tuple([id_ for id_ in target.keeps if id_ not in parent.path]),
            )
            waits.append(wait)
    job_waits.replace_all(context, parent.id, waits)
    return is_ready


def _find_target(view: View, item: AwaitedTarget) -> _Target | None:
    try:
        if item.task_id is not None:
            task = lifecycle.find_task(view, item.task_id)
            progress = 0 if effective_status(view, task).state in UNSETTLED else ENDED
            if task.retried_as is not UNSET:
                progress = RETRIED
            return _Target(task.id, progress, (task.origin_id or task.task_id, *task.path))
        group = groups.find(view, item.group_id or "")
        gate = runs.find(view, group.scope_id)
    except ApiError:  # it has been purged, or belongs to another space
        return None
    is_finalized = groups.effective_status(view, group).state == groups.FINALIZED
    progress = ENDED if is_finalized else members.counts(view, group.id).ended
    return _Target(group.id, progress, tuple([run.id for run in runs.lineage(view, gate)]))
