"""API operations that submit, cancel, wake and subscribe to tasks.

Workers get tasks through `admission`. A running task is a delivered message, so they renew, complete and nack it
through `queues.message_handlers`.
"""

from functools import partial
from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.core.steps import ITEMS_MAX
from runstate_statemachine.primitives.queues import backlog, builds, lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.records import (
    CANCELLED,
    CANCELLED_BY_CALLER,
    GROUP_FINALIZED,
    UNSETTLED,
)
from runstate_statemachine.primitives.queues.state import Queue
from runstate_statemachine.primitives.tasks import bulk, hooks, retries, subscriptions
from runstate_statemachine.primitives.tasks import submission as task_submission
from runstate_statemachine.primitives.tasks.submission import NewRunTask
from runstate_statemachine.primitives.tasks.views import State, TaskView, state_of, task_view
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import Run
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
    Id,
    Key,
    Request,
    Response,
    Text,
)

RESERVED_REASONS = (runs.ENDED_REASON, GROUP_FINALIZED)  # set only by the cluster; clients act on them


class SubmitTask(NewRunTask, frozen=True, kw_only=True):
    scope_id: Id
    mailbox_id: Id


class SubmitTasks(Request, frozen=True):
    scope_id: Id
    mailbox_id: Id
    tasks: Annotated[list[NewRunTask], Meta(min_length=1, max_length=ITEMS_MAX)]


class CancelTask(Request, frozen=True):
    task_id: Id
    reason: Text | None = None
    discard_input: bool = False
    by_group: bool = False
    if_unstarted: bool = False


class WakeTask(Request, frozen=True):
    task_id: Id


class JoinTask(Request, frozen=True):
    task_id: Id
    subscriber_id: Key
    scope_id: Id


class DetachTask(Request, frozen=True):
    task_id: Id
    subscriber_id: Key


class TaskSubmitted(Response, frozen=True):
    """A submitted task and its current state. `created` is false if the run already had a task with this key.

    `sameSubmission` says that an earlier request with this `submissionId` has created it.
    """

    task_id: str
    state: State
    created: bool
    same_submission: bool | UnsetType = UNSET


class TasksSubmitted(Response, frozen=True):
    """The tasks that were submitted: a prefix of the request's, in the same order."""

    tasks: list[TaskSubmitted]


# ---------------------------------------------------------------------- submitting


SUBMIT_ERRORS = (NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED, BACKLOG_FULL, RESOURCE_EXHAUSTED)
SUBMIT_EVENTS = ("task.submitted", "task.subscribed", *backlog.SWEPT_EVENTS)


@operation(
    "tasks.submit",
    "POST /tasks",
    idempotent=True,
    drains=False,
    audit=Audit.NONE,
    statuses=(200, 201),
    errors=SUBMIT_ERRORS,
    events=SUBMIT_EVENTS,
    later_fields=task_submission.later_fields(NewRunTask),
)
def submit(context: Context, request: SubmitTask) -> TaskSubmitted:
    """Submit a task, or return the existing task with the same key.

    A `taskKey` identifies one task in its run, whatever that task's state, until a retry replaces it or its TTL passes.
    A child run that has a key still returns its tasks after it has ended. `requirements` default to those of the queue.
    `workLimit` names a work limit of the run or an ancestor. `subscriberId` also subscribes to the task. `label` names
    the task for people, and defaults to a short preview of the input.

    If a failure hook has undone the steps of `parentId`, a task that it had sent and that has ended gives up its key.

    Tasks with the same `partition` in one queue and run tree start in order, and partitions take turns within a
    priority. The task starts only while fewer than `perPartition` tasks of its partition are running. With 1, it also
    holds back the later ones while it waits for a retry. A delayed task takes its position when the delay ends or, with
    `keepPosition`, at once.

    `traceparent` and `tracestate` are the producer's W3C trace context, which admissions return. An existing task keeps
    its own. They are stored for as long as the input.

    Fails with CONFLICT if the key belongs to a task in another queue or with another `inputHash`, and with NOT_FOUND if
    the run, the queue, a required resource or the work limit does not exist.
    """
    run = _find_run(context, request.scope_id)
    submitted = _submit(run, queues.find(context, request.mailbox_id), context, request)
    if submitted.created:
        context.mark_created()
    return submitted


@operation(
    "tasks.submit-many",
    "POST /tasks/submit-many",
    idempotent=True,
    drains=False,
    audit=Audit.NONE,
    errors=SUBMIT_ERRORS,
    events=SUBMIT_EVENTS,
    items_field="tasks",
    since=2,
    later_fields=task_submission.later_fields(NewRunTask, bulk=True),
)
def submit_many(context: Context, request: SubmitTasks) -> TasksSubmitted:
    """Submit up to 256 tasks to one run and queue, each as `POST /tasks` does.

    The response can cover only the first tasks. Send the others again: they were not submitted. The operation stops
    before a task that is rejected, and fails with that task's error if it is the first.
    """
    run = _find_run(context, request.scope_id)
    submit_one = partial(_submit, run, queues.find(context, request.mailbox_id))
    return TasksSubmitted(list(bulk.run_until_rejected(context, submit_one, request.tasks)))


def _find_run(view: View, scope_id: str) -> Run:
    """Return an active run, or one from which a repeated request can get its results."""
    run = runs.find(view, scope_id)
    return run if run.can_reopen else runs.require_active(view, scope_id)


def _submit(run: Run, queue: Queue, context: Context, new: NewRunTask) -> TaskSubmitted:
    new = task_submission.with_job_options(queue, new)  # first, or an equal input could get another caller's job
    task = task_submission.find_existing(context, run, queue, new.task_key, new.ttl_ms, new.submission_id)
    if task is not None and task_submission.predates_undo(context, task, new.parent_id):
        task_submission.release_early(context, task)
        run = runs.find(context, run.id)  # for its new generation floor
        task = None
    created = task is None
    is_same = False
    if task is not None and context.feature_level >= 9:
        task_submission.check_same_input(task, new)
        is_same = task.submission_id == new.submission_id
    if run.can_reopen and (created or new.subscriber_id is not None):
        runs.require_active(context, run.id)
    if task is None:
        task = task_submission.submit(context, run, queue, new, new.submission_id)
    if new.subscriber_id is not None:
        subscriptions.subscribe(context, task, new.subscriber_id, run, submitted=created)
    state: State = "PENDING" if created and task.deadline_ms is None else state_of(context, task)
    return TaskSubmitted(task.task_id, state, created, is_same or UNSET)


# ---------------------------------------------------------------------- cancellation and subscriptions


@operation(
    "tasks.cancel",
    "POST /tasks/{taskId}/cancel",
    idempotent=True,
    urgent=True,
    audit=Audit.JOB,
    errors=(NOT_FOUND,),
    events=task_submission.ENDED_EVENTS,
    later_fields={"discard_input": 3, "by_group": 4, "if_unstarted": 9},
)
def cancel(context: Context, request: CancelTask) -> TaskView:
    """Cancel a task immediately, even if it is running.

    A task that has already ended is unchanged, but cancelling the FAILED job of a failure hook gives that hook up. The
    task keeps its input for a retry, unless `discardInput` is true.

    `byGroup` is for a caller that has decided its group. It affects only a task in a group's run or a `resent` one, and
    acts like the finalization of the group: a running task can still be completed, and the task can be reopened.

    With `ifUnstarted`, only a task that was never delivered is cancelled. It keeps its input, and no failure hook runs.
    """
    if request.reason in RESERVED_REASONS:
        raise ApiError(
            VALIDATION_FAILED,
            f"reason: {request.reason!r} is reserved for cancellations by the cluster; use another reason",
        )
    task = lifecycle.catch_up(context, lifecycle.find_task(context, request.task_id))
    if request.if_unstarted:
        if task.state in UNSETTLED and task.lease is None:
            reason = request.reason or CANCELLED_BY_CALLER
            task = lifecycle.finish(context, task, CANCELLED, reason, keep_input=True, runs_hook=False)
    elif task.state in UNSETTLED and request.by_group:
        if retries.serves_group(context, task):
            task = lifecycle.cancel_for_group(context, task)
    elif task.state in UNSETTLED:
        keep_input = context.feature_level >= 3 and not request.discard_input
        task = lifecycle.cancel(context, task, request.reason or CANCELLED_BY_CALLER, keep_input=keep_input)
    else:
        hooks.note_cancellation(context, task)
    return task_view(context, task)


@operation(
    "tasks.wake",
    "POST /tasks/{taskId}/wake",
    when_full=True,
    audit=Audit.JOB,
    errors=(NOT_FOUND,),
    events=("task.woken", *task_submission.ENDED_EVENTS),
    since=3,
)
def wake(context: Context, request: WakeTask) -> TaskView:
    """End the delay of a task.

    If the task is running, a nack or postponement of that delivery has no delay. The builds that have declined it
    may take it again. Any other task that is ready or has ended is unchanged.
    """
    task = lifecycle.catch_up(context, lifecycle.find_task(context, request.task_id))
    if task.declined_by and task.state in UNSETTLED:
        task = builds.give_back(context, task)
    return task_view(context, lifecycle.wake(context, task))


@operation(
    "tasks.join",
    "POST /tasks/{taskId}/join",
    idempotent=True,
    drains=False,
    audit=Audit.NONE,
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED),
    events=("task.subscribed",),
)
def join(context: Context, request: JoinTask) -> TaskView:
    """Subscribe to a task in any state.

    Each `subscriberId` counts once. `scopeId` is the subscriber's run, which can be any active run of the space. The
    subscription is deleted with that run.
    """
    run = runs.require_active(context, request.scope_id)
    task = lifecycle.find_task(context, request.task_id)
    lifecycle.extend_retention(context, task)
    subscriptions.subscribe(context, task, request.subscriber_id, run)
    return task_view(context, task)


@operation(
    "tasks.detach",
    "POST /tasks/{taskId}/detach",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND,),
    events=("task.unsubscribed",),
)
def detach(context: Context, request: DetachTask) -> TaskView:
    """Remove a subscription, if it exists.

    A task continues to run without subscribers.
    """
    task = lifecycle.find_task(context, request.task_id)
    subscriptions.unsubscribe(context, task, request.subscriber_id)
    return task_view(context, task)
