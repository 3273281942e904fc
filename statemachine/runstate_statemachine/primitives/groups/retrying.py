"""The operations that decide on one task's retry. They are not declared with the tasks, because they use its groups."""

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.groups import cancellation
from runstate_statemachine.primitives.groups import state as groups
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.records import FAILED, Message, task_id_of
from runstate_statemachine.primitives.tasks import hooks, retries, task_histories
from runstate_statemachine.primitives.tasks.failure_handlers import RETRY_EVENTS
from runstate_statemachine.primitives.tasks.history_handlers import Count
from runstate_statemachine.primitives.tasks.views import State, state_of
from runstate_statemachine.schema.errors import (
    BACKLOG_FULL,
    CONFLICT,
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    RESOURCE_EXHAUSTED,
    SCOPE_CANCELLED,
    ApiError,
)
from runstate_statemachine.schema.types import Id, Payload, Request, Response, Time, time_ms


class RetryTask(Request, frozen=True):
    task_id: Id
    from_step: Count | None = None


class ReopenTask(Request, frozen=True):
    task_id: Id
    retried_at: Time | None = None
    input: Payload | UnsetType = UNSET


class ReceiveFailure(Request, frozen=True):
    task_id: Id


class FailureReceived(Response, frozen=True):
    """`retriedAs` is present if a retry came first. The caller should then wait for that task."""

    retried_as: str | UnsetType = UNSET


class TaskRetried(Response, frozen=True):
    """The task that replaces a failed one, and its current state. `created` is false if it already existed.

    `cancelsGroups` is present if a retry from a step has discarded groups that have `cancelWithStep`.
    """

    task_id: str
    state: State
    generation: int
    created: bool
    cancels_groups: bool | UnsetType = UNSET


@operation(
    "tasks.retry",
    "POST /tasks/{taskId}/retry",
    since=2,
    idempotent=True,
    drains=False,
    audit=Audit.FULL,
    statuses=(200, 201),
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED, BACKLOG_FULL, RESOURCE_EXHAUSTED),
    events=RETRY_EVENTS,
    later_fields={"from_step": 4},
)
def retry(context: Context, request: RetryTask) -> TaskRetried:
    """Retry a failed task as a new task with the same key, input, label, priority, deadline and requirements.

    The new task has the next `generation`, starts with no attempts and takes over the key. The failed task stays FAILED
    and names it in `retriedAs`. Retrying the same task again returns that successor. A required resource that has been
    deleted is no longer required.

    A task in a group's run is retried in the nearest ancestor that is not a group's run, and the group is unaffected.
    If that run has a task with the key that is pending, running or succeeded, that task is the successor.

    A task that a client cancelled can be retried too. Fails with CONFLICT if the task is in any other state, the run
    has ended, the task's deadline has passed, or its input was not kept.

    The new task inherits the history. `fromStep` discards its records from that number on, and its pending messages. It
    fails with CONFLICT if there is no such record, or if another task has taken this one's place. `fromStep` also
    cancels the members of those steps' groups that have `cancelWithStep`.

    No history is left behind if another task has the key. One successor serves both tasks if it can inherit the only
    history. Otherwise the new task is `resent`: it resumes the history, and does not take the key.

    If the task's queue has an `onFailure` of UNDO, the new task starts from the first step. Until the hook has
    succeeded, the error is CONFLICT, with the `reason` "undoing" or "hook_failed", and the hook's job in `hookId`.
    """
    task = lifecycle.find_task(context, request.task_id)
    if (request.from_step or 0) > 1 and task.retried_as is UNSET and hooks.starts_over(context, task):
        raise ApiError(
            CONFLICT,
            f"failed to retry job {task.task_id} from step {request.from_step}: its failure hook undoes all its steps; "
            "omit the step",
        )
    successor, created = retries.retry_directly(context, task)
    if request.from_step is None:
        return _retried(context, successor, created)
    discarded = task_histories.rewind(context, task, successor, request.from_step, created=created)
    response = _retried(context, successor, created)
    if not cancellation.has_groups_from(context, task, request.from_step):
        return response
    if discarded:
        cancellation.begin_for_steps(context, task, discarded[0], discarded[-1])
    return replace(response, cancels_groups=True)


@operation(
    "tasks.reopen",
    "POST /tasks/{taskId}/reopen",
    since=4,
    idempotent=True,
    drains=False,
    audit=Audit.NONE,
    statuses=(200, 201),
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED, BACKLOG_FULL, RESOURCE_EXHAUSTED),
    events=RETRY_EVENTS,
)
def reopen(context: Context, request: ReopenTask) -> TaskRetried:
    """Retry a task on behalf of a caller that waits for it.

    A handler passes the `retriedAt` of its own task, and can reopen a failed task that was submitted before then. The
    new task inherits that time. Reopening the same task again returns its successor.

    The caller of a group also passes the member's `input`, and can then reopen one that the group cancelled. The new
    task is `resent`: it is in the group's parent run, but does not take the key there.

    Fails with CONFLICT for any other task, such as one that a client cancelled, or whose group a retry from a step has
    cancelled.
    """
    retried_at_ms = None if request.retried_at is None else time_ms(request.retried_at)
    input_ = None if request.input is UNSET else bytes(request.input)
    task = lifecycle.find_task(context, request.task_id)
    group = groups.find_by_member(context, task) if input_ is not None and context.feature_level >= 8 else None
    if group is not None:
        groups.require_not_discarded(group, f"reopen job {task.task_id}")
    return _retried(context, *retries.reopen(context, task, retried_at_ms, input_))


@operation(
    "tasks.receive-failure",
    "POST /tasks/{taskId}/receive-failure",
    since=9,
    idempotent=True,
    drains=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND,),
)
def receive_failure(context: Context, request: ReceiveFailure) -> FailureReceived:
    """Report that a handler is about to act on the failure of a task, so that a bulk retry leaves that task out."""
    task = lifecycle.find_task(context, request.task_id)
    if task.retried_as is not UNSET:
        return FailureReceived(task_id_of(task.retried_as))
    if task.state == FAILED and not task.failure_received:
        context.rows(lifecycle.MESSAGES).put(replace(task, failure_received=True))
    return FailureReceived()


def _retried(context: Context, successor: Message, created: bool) -> TaskRetried:
    if created:
        context.mark_created()
    return TaskRetried(successor.task_id, state_of(context, successor), successor.generation or 1, created)
