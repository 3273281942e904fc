"""The calls of the API on tasks: submit, look, wait, cancel, join, detach. How one is admitted is in `task_admission`,
how it is worked on in `message_calls`, for a task that runs is a message that is delivered. The rules: `messages`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import operation, query
from runstate_statemachine.primitives.queues import backlog, lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    RUNNING,
    TASK_FINAL_STATES,
    TASKS_IN_QUEUE,
    TASKS_IN_RUN,
    TASKS_IN_SPACE,
    UNSETTLED,
    Message,
    message_id_of,
)
from runstate_statemachine.primitives.queues.requirements import LATER_FIELDS, Requirements
from runstate_statemachine.primitives.tasks import submission as task_submission
from runstate_statemachine.primitives.tasks import subscriptions
from runstate_statemachine.primitives.tasks.views import State, TaskAwaited, TaskView, state_of, task_view
from runstate_statemachine.runs import state as runs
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
    LIST_LIMIT_DEFAULT,
    NULL,
    Cursor,
    DelaySeconds,
    Id,
    Key,
    Limit,
    Name,
    Payload,
    Priority,
    Request,
    Response,
    Text,
    Time,
    WaitMs,
    time_ms,
)
from runstate_statemachine.store.pagination import page
from runstate_statemachine.store.tables import Topic

CANCELLED_BY_CALLER = "cancelled"  # the reason when none is given
RESERVED_REASONS = ("scope_cancelled", "group_finalized")  # of the cluster itself; clients act on them


class SubmitTask(Request, frozen=True):
    """task_key: one task each key and run. requirements: those of the mailbox when absent. work_limit: the name of one
    of the run or of one above it. subscriber_id: whom to subscribe to the task.
    """

    scope_id: Id
    mailbox_id: Id
    task_key: Key
    input: Payload = NULL
    deadline: Time | None = None
    subscriber_id: Key | None = None
    requirements: Requirements | None = None
    work_limit: Name | None = None
    priority: Priority = 0
    delay_seconds: DelaySeconds = 0


class GetTask(Request, frozen=True):
    """wait_ms: how long to wait until it has ended. started: or until somebody works on it."""

    task_id: Id
    wait_ms: WaitMs = 0
    started: bool = False


class ListTasks(Request, frozen=True):
    """scope_id: of exactly that run."""

    scope_id: Id | None = None
    mailbox_id: Id | None = None
    state: State | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class CancelTask(Request, frozen=True):
    task_id: Id
    reason: Text | None = None


class JoinTask(Request, frozen=True):
    """scope_id: the subscriber's run; the subscription goes with it."""

    task_id: Id
    subscriber_id: Key
    scope_id: Id


class DetachTask(Request, frozen=True):
    task_id: Id
    subscriber_id: Key


class TaskSubmitted(Response, frozen=True):
    """created: false for a key that the run had already. state: as it is by now."""

    task_id: str
    state: State
    created: bool


class Tasks(Response, frozen=True):
    tasks: list[TaskView]
    next_cursor: str | None


# ---------------------------------------------------------------------- submitting


@operation(
    "tasks.submit",
    "POST /tasks",
    repeatable=True,
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED, BACKLOG_FULL, RESOURCE_EXHAUSTED),
    events=("task.submitted", "task.subscribed", *backlog.SWEPT_EVENTS),
    later_fields=LATER_FIELDS,
)
def submit(context: Context, request: SubmitTask) -> TaskSubmitted:
    """Submit a task, or join the one of that key, whatever became of it.

    CONFLICT: the run has a task of that key in another mailbox. NOT_FOUND: also of a resource or work limit by name.
    """
    scope = runs.require_active(context, request.scope_id)
    mailbox = queues.find(context, request.mailbox_id)
    task = task_submission.find_existing(context, scope, mailbox, request.task_key)
    created = task is None
    if task is None:
        task = task_submission.submit(
            context,
            scope,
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
    if request.subscriber_id is not None:
        subscriptions.subscribe(context, task, request.subscriber_id, scope, submitted=created)
    return TaskSubmitted(task.task_id, state_of(context, task), created)


# ---------------------------------------------------------------------- what a caller does to one


@operation(
    "tasks.cancel",
    "POST /tasks/{taskId}/cancel",
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND,),
    events=task_submission.ENDED_EVENTS,
)
def cancel(context: Context, request: CancelTask) -> TaskView:
    """Cancel a task, at once also while somebody works on it. One that has ended stays as it is."""
    if request.reason in RESERVED_REASONS:
        raise ApiError(VALIDATION_FAILED, f"reason: {request.reason!r} is reserved for what the cluster cancels itself")
    task = lifecycle.catch_up(context, lifecycle.find_task(context, request.task_id))
    if task.state in UNSETTLED:
        task = lifecycle.cancel(context, task, request.reason or CANCELLED_BY_CALLER)
    return task_view(context, task)


@operation(
    "tasks.join",
    "POST /tasks/{taskId}/join",
    repeatable=True,
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED),
    events=("task.subscribed",),
)
def join(context: Context, request: JoinTask) -> TaskView:
    """Subscribe to a task, whatever became of it. A subscriber counts once, and may be of any run of the space."""
    scope = runs.require_active(context, request.scope_id)
    task = lifecycle.find_task(context, request.task_id)
    lifecycle.extend_retention(context, task)
    subscriptions.subscribe(context, task, request.subscriber_id, scope)
    return task_view(context, task)


@operation(
    "tasks.detach",
    "POST /tasks/{taskId}/detach",
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND,),
    events=("task.unsubscribed",),
)
def detach(context: Context, request: DetachTask) -> TaskView:
    """Take back a subscription, if there is one. A task without subscribers goes on."""
    task = lifecycle.find_task(context, request.task_id)
    subscriptions.unsubscribe(context, task, request.subscriber_id)
    return task_view(context, task)


# ---------------------------------------------------------------------- looking


def _topics(view: View, request: GetTask) -> Sequence[Topic]:
    task = view.rows(MESSAGES).get(message_id_of(request.task_id))
    lineage = [] if task is None else runs.lineage_topics(view, task.scope_id)
    return [lifecycle.topic(message_id_of(request.task_id)), *lineage]


@query(
    "tasks.get",
    "GET /tasks/{taskId}",
    errors=(NOT_FOUND,),
    topics=_topics,
    settled=lambda answer: not isinstance(answer, TaskAwaited),
)
def get(view: View, request: GetTask) -> TaskView:
    """A task as it is by now. Waits until it has ended, or has started if that is asked for."""
    task = lifecycle.find_task(view, request.task_id)
    state = state_of(view, task)
    over = state in TASK_FINAL_STATES or (request.started and state == RUNNING)
    return task_view(view, task, TaskView if over else TaskAwaited)


@query("tasks.list", "GET /tasks", errors=(NOT_FOUND,))
def list_tasks(view: View, request: ListTasks) -> Tasks:
    """Tasks, oldest first: of the space, of one run, of one mailbox, or of one run in one mailbox."""
    mailbox_id = request.mailbox_id
    if mailbox_id is not None:
        queues.find(view, mailbox_id)
    index, group = TASKS_IN_SPACE, view.space
    if request.scope_id is not None:
        index, group = TASKS_IN_RUN, runs.find(view, request.scope_id).id
    elif mailbox_id is not None:
        index, group = TASKS_IN_QUEUE, mailbox_id
    stands_so = _state_filter(view, request.state)

    def matches(task: Message) -> bool:
        return mailbox_id in (None, task.mailbox_id) and stands_so(task)

    found, cursor = page(view.rows(MESSAGES), index, group, request.limit, request.cursor, matches)
    return Tasks([task_view(view, task) for task in found], cursor)


def _state_filter(view: View, state: State | None) -> Callable[[Message], bool]:
    """Whether a task stands so by now; a state of which the record shows that it cannot be costs no more look."""
    if state is None:
        return lambda _: True

    def stands_so(task: Message) -> bool:
        if task.state not in UNSETTLED:
            return task.state == state
        return state != "SUCCEEDED" and state_of(view, task) == state

    return stands_so
