"""Fork a task that has ended: submit its input again, with a copy of its history before a step.

A retry from a step continues the job, so it discards the later records and needs a job that has failed. A fork is
another job. It has its own `historyId`, and so its own keys, and no parent, children, cost or stream of the original.
"""

from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import STARTS, History, HistoryRecord, without_outcome
from runstate_statemachine.primitives.queues import backlog, lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    CHILDREN,
    POSTPONED_CHILD,
    SUCCEEDED,
    UNSETTLED,
    Message,
    task_id_of,
)
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.tasks import hooks, options, retries, task_histories
from runstate_statemachine.primitives.tasks.history_handlers import Number
from runstate_statemachine.primitives.tasks.history_query import may_read_content
from runstate_statemachine.primitives.tasks.views import TaskView, task_view
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, BY_NAME, RUNS, Run
from runstate_statemachine.schema.errors import (
    BACKLOG_FULL,
    CONFLICT,
    DEADLINE_EXCEEDED,
    FORBIDDEN,
    NOT_FOUND,
    RESOURCE_EXHAUSTED,
    SCOPE_CANCELLED,
    ApiError,
)
from runstate_statemachine.schema.types import Id, Request
from runstate_statemachine.tenancy.spaces import DAY_MS

COPIED_MAX = 1_000  # records, because one operation copies them
FORK_FORMAT = 6  # whose workers tell the copied records from the job's own
RUN_NAME = "fork"
RUN_LIFETIME_MS = 30 * DAY_MS  # nobody else would end that run


class ForkTask(Request, frozen=True):
    task_id: Id
    from_step: Number
    keep_answers: bool = False


@operation(
    "tasks.fork",
    "POST /tasks/{taskId}/fork",
    since=9,
    drains=False,
    audit=Audit.JOB,
    statuses=(201,),
    errors=(FORBIDDEN, NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED, BACKLOG_FULL, RESOURCE_EXHAUSTED),
    events=("task.submitted", "scope.created", *backlog.SWEPT_EVENTS),
)
def fork(context: Context, request: ForkTask) -> TaskView:
    """Submit the input of an ended task as a new task, with a copy of the up to 1,000 records before `fromStep`.

    The original is unchanged. The API key also needs `content` or `admin`, because the new task's worker gets the
    content. The new task is in the original's run. If that has ended, it is in a new run with the same name, key and
    tags, which ends after 30 days.

    If a copied wait has received a message, the error is CONFLICT with the `reason` "keeps_answer" and that `step`,
    unless `keepAnswers` is true. It is also CONFLICT if the content has been deleted, a failure hook undoes the steps,
    or a child of the task is unfinished.
    """
    if not may_read_content(context):
        text = "failed to fork the job: the API key lacks the permission content or admin; use a key that has one"
        raise ApiError(FORBIDDEN, text)
    task = lifecycle.find_task(context, request.task_id)
    if (cause := obstacle(context, task)) is not None:
        raise _conflict(request, cause)
    original = task_histories.find_or_new(context, task)
    records = _kept_records(context, original, request)
    created = _submit(context, task)
    history = task_histories.find_or_new(context, created)
    for record in records:
        history = _copy(context, original, history, record)
    if records:
        history = replace(
            history,
            format=max(original.format, FORK_FORMAT),
            inherited=history.last_record,
            delivery_floor=original.delivery_floor,  # an import has invalidated the IDs in the copies too
        )
    context.mark_created()
    return task_view(context, task_histories.store(context, created, replace(history, fork_of=task.task_id)))


def _conflict(request: ForkTask, cause: str, **details: Any) -> ApiError:
    return ApiError(CONFLICT, f"failed to fork job {request.task_id} from step {request.from_step}: {cause}", **details)


# ---------------------------------------------------------------------- which tasks can be forked


def input_of(view: View, task: Message) -> bytes:
    """Return the input of a task, or nothing if its end has deleted that."""
    history = histories.find(view, task.history_id)
    return task.payload or (b"" if history is None else history.input or b"")


def content_obstacle(view: View, task: Message) -> str | None:
    """Return why a task has no complete and final content to export or fork, with the remedy, or None if it has."""
    if task.retried_as is not UNSET:
        return f"it was retried; use its next generation, {task_id_of(task.retried_as)}"
    if task.state in UNSETTLED:
        return "it has not ended; wait for it, or cancel it"
    if input_of(view, task):
        return None
    if task.state == SUCCEEDED:
        return (
            "it has succeeded, and its content has been deleted; to keep that of later jobs, make their queue durable, "
            "and set or raise its keep_history (keepHistory in TypeScript), which applies once they record a call"
        )
    return f"it is {task.state}, and its input was not kept; send the input again"


def obstacle(view: View, task: Message) -> str | None:
    """Return why a task cannot be forked from any step, with the remedy, or None if it can."""
    if (cause := content_obstacle(view, task)) is not None:
        return cause
    if task.hook_for is not UNSET:
        return "it is a failure hook; retry it instead"
    if hooks.starts_over(view, task) or retries.undone_caller(view, task) is not None:
        return "a failure hook undoes its steps, so their results no longer hold; send its input again"
    rows = view.rows(MESSAGES)
    for state in sorted({*UNSETTLED, POSTPONED_CHILD}):
        # A copied step would give the fork a handle with which to message or cancel it.
        if (child := rows.first(CHILDREN, (task.family_id, state))) is not None:
            return f"its sub-agent {child.task_id} has not ended; wait for that job, or cancel it"
    if _nearest_active(view, _run_of(view, task)) is None:
        return "its top-level run has ended; start a worker in a run of that name"
    return None


# ---------------------------------------------------------------------- the new task and its run


def _run_of(view: View, task: Message) -> Run:
    return retries.destination(view, task.scope_id) or view.rows(RUNS)[task.scope_id]


def _nearest_active(view: View, run: Run) -> Run | None:
    """Return the run or its nearest active ancestor, or else the run that has taken the name of its top-level run."""
    candidates = list(runs.lineage(view, run))
    root = candidates[-1]
    if root.named and (successor := view.rows(RUNS).find(BY_NAME, (root.space, root.name))) is not None:
        candidates.append(successor)
    return next((each for each in candidates if runs.effective(view, each) == ACTIVE), None)


def _run_like(context: Context, run: Run) -> Run:
    """Return a run if it is active, or else a new one that looks the same to a handler and to its history.

    The ended run still has its key among its siblings, so the new one gets a parent of its own.
    """
    active = _nearest_active(context, run)
    assert active is not None, run
    if active.id == run.id:
        return run
    inherited = runs.tags_of(context, active)
    tags = tuple(tag for tag in runs.tags_of(context, run).items() if tag[0] not in inherited)
    runs.require_child_allowed(context, active, "taskId")
    parent = runs.add(context, RUN_NAME, context.wall_now_ms + RUN_LIFETIME_MS, parent=active, tags=tags)
    runs.require_child_allowed(context, parent, "taskId")
    return runs.add(context, run.name, None, parent=parent, key=run.key or None, shares_cap=bool(run.shares_cap))


def _submit(context: Context, task: Message) -> Message:
    queue = context.rows(QUEUES)[task.mailbox_id]
    run = _run_like(context, _run_of(context, task))
    backlog.require_capacity_in_run(context, queue, run, task.priority)
    created = lifecycle.build(
        context,
        queue,
        run,
        task=True,
        key=context.new_id("fork"),
        payload=input_of(context, task),
        priority=task.priority,
        wanted=retries.requirements_of(context, task),
        limit_id=retries.work_limit_in(context, task, run),
        label_derived=task.label_derived,
        lease_floor=task.last_lease_generation,  # so that its deliveries follow those of the copies
        **options.given(task),
    )
    created = lifecycle.add(context, created, forkOf=task.task_id)
    dispatch.check_bucket_limit(context, queue, created.path[0])
    return created


# ---------------------------------------------------------------------- the copied records


def _kept_records(view: View, history: History, request: ForkTask) -> list[HistoryRecord]:
    """Return the records before the step, as a retry from it would leave them. Raises CONFLICT."""
    step = request.from_step
    if step > max(history.last_record, 1):
        raise _conflict(request, "it has no such step; choose one that `runstate explain` lists")
    if step - 1 > COPIED_MAX:
        raise _conflict(request, f"a fork copies at most {COPIED_MAX:,} records; choose a step up to {COPIED_MAX + 1}")
    view.search(step - 1)
    found = (histories.find_record(view, history, number) for number in range(1, step))
    records = [
        without_outcome(record) if record.kind in STARTS and (record.ended_by or step) >= step else record
        for record in found
        if record is not None and not record.discarded
    ]
    for record in records:
        is_open_wait = record.kind == "wait" and record.ending is UNSET
        if is_open_wait and (record.question is not UNSET or record.until_ms is not UNSET):
            cause = f"wait {record.number} was open then, and its question or deadline belongs to the original"
            raise _conflict(request, f"{cause}; fork from step {record.number}")
        if record.receives is not UNSET and not request.keep_answers:
            raise _conflict(
                request,
                f"wait {record.ends} has received a message, which may approve only what the original did next; fork "
                f"from step {record.ends} to wait again, or pass keep_answers (keepAnswers, --keep-answers)",
                reason="keeps_answer",
                step=record.ends,
            )
    return records


def _copy(context: Context, original: History, history: History, record: HistoryRecord) -> History:
    """Add a record and the message that it has received.

    The original has paid for a model call, and a question's ID must keep naming the original's.
    """
    owner = {"history_id": history.id, "root_id": history.root_id}
    size = record.size - len(record.question or b"")
    copy = replace(record, size=size, question=UNSET, answer=UNSET, cost=UNSET, estimated=UNSET, **owner)
    if record.receives is not UNSET:
        message = histories.find_message(context, original, record.receives)
        assert message is not None, record
        history = histories.add_message(context, history, replace(message, number=history.last_message + 1, **owner))
        copy = replace(copy, receives=history.last_message)
    return histories.add_record(context, history, copy)
