"""API operations that list failed tasks and retry them in bulk.

A current failure is a FAILED task that has not been retried. Indexes list these by space, queue and run tree, and count
them by run, so no request scans other tasks.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, NamedTuple

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation, query
from runstate_statemachine.primitives.queues import backlog, counts
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.causes import FailureCauseView, cause_view
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.operations.dead_letters import BATCH_MAX, ManyChanged
from runstate_statemachine.primitives.queues.records import (
    FAILED_IN_QUEUE,
    FAILED_IN_SPACE,
    FAILED_IN_TREE,
    UNSETTLED,
    Message,
    task_id_of,
)
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.tasks import retries, task_histories
from runstate_statemachine.primitives.tasks.submission import ENDED_EVENTS
from runstate_statemachine.primitives.tasks.views import failure_text, label_of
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
    LIST_LIMIT_DEFAULT,
    Cursor,
    Id,
    Limit,
    Name,
    Request,
    Response,
    time_text,
)
from runstate_statemachine.store.pagination import decode_cursor, encode_cursor, page
from runstate_statemachine.store.tables import Ordered
from runstate_statemachine.tenancy import spaces

CHANGES_MAX = 750  # a bulk retry stops after this many record changes; freeing backlog capacity can make many

RETRY_EVENTS = tuple(dict.fromkeys(("task.resubmitted", "task.submitted", *backlog.SWEPT_EVENTS, *ENDED_EVENTS)))


class ListFailedTasks(Request, frozen=True):
    scope_id: Id | None = None
    mailbox_id: Id | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None
    tag: Name | None = None


class RetryFailedTasks(Request, frozen=True):
    """Request to retry up to `limit` failed tasks. `scopeId` includes the run's descendants.

    `tag` selects the runs that have or inherit a tag, given as `name=value`.

    By default, it leaves out the tasks whose failure has been `received`, because their parent may have replaced them.
    The parent's retry reopens those that it still needs. If `skipSubAgents` is false, it leaves out none. If that is
    true, it leaves out all that have a `parentId`.
    """

    scope_id: Id | None = None
    mailbox_id: Id | None = None
    limit: Annotated[int, Meta(ge=1, le=BATCH_MAX)] = BATCH_MAX
    cursor: Cursor | None = None
    tag: Name | None = None
    skip_sub_agents: bool | UnsetType = UNSET


class TasksRetried(ManyChanged, frozen=True):
    """The result of a bulk retry. `skipped` counts the tasks that cannot be retried.

    `nextCursor` continues the operation, and is null after the last batch. `leftOut` counts the sub-agents that were
    left out. At feature level 8, `orphans` counts those that were retried although their parent has ended. Both are
    absent if they are 0.
    """

    left_out: int | UnsetType = UNSET
    orphans: int | UnsetType = UNSET


class FailedTask(Response, frozen=True):
    """A failed task that has not been retried.

    `queue` is the name of its queue. `runId` and `runName` identify the run in which a retry would start it, which
    differs from `scopeId` for a member of a task group. `attempt` is the number of its last attempt, and `error` says
    why that attempt failed. `retryable` is false if a retry would fail with CONFLICT, and `obstacle` then says why.
    `runKey` is present if that run has a key, and `cause` if a budget refused the last attempt. `parentId` is
    the task whose handler sent this one. `received` is true if a handler has reported the receipt of the failure, or
    if the task was sent to a group for which its parent has stopped waiting.
    """

    id: str
    label: str
    task_key: str
    mailbox_id: str
    queue: str
    scope_id: str
    run_id: str
    run_name: str | None
    generation: int
    attempt: int
    error: str
    ended_at: str
    retryable: bool
    obstacle: str | UnsetType = UNSET
    run_key: str | UnsetType = UNSET
    cause: FailureCauseView | UnsetType = UNSET
    parent_id: str | UnsetType = UNSET
    received: bool | UnsetType = UNSET


class FailedTasks(Response, frozen=True, kw_only=True):
    """A page of failed tasks. `total` counts the matching tasks on all pages, and is absent with `tag`."""

    tasks: list[FailedTask]
    total: int | UnsetType = UNSET
    next_cursor: str | None


class Selection(NamedTuple):
    """The current failures that match a request: the index group to read, and a filter for it."""

    source: Ordered[Message]
    group: str
    matches: Callable[[Message], bool]


def _select(view: View, request: ListFailedTasks | RetryFailedTasks) -> Selection:
    rows, scope_id, mailbox_id = view.rows(MESSAGES), request.scope_id, request.mailbox_id
    sources = [(FAILED_IN_SPACE, view.space)]
    if mailbox_id is not None:
        sources.append((FAILED_IN_QUEUE, queues.find(view, mailbox_id).id))
    if scope_id is not None:
        *_, root = runs.lineage(view, runs.find(view, scope_id))
        sources.append((FAILED_IN_TREE, root.id))
    index, group = min(sources, key=lambda source: rows.count(*source))
    tag = None if request.tag is None else runs.parse_tag(request.tag)

    def matches(task: Message) -> bool:
        selected = mailbox_id in (None, task.mailbox_id) and (scope_id is None or scope_id in task.path)
        selected = selected and runs.is_visible(view, task)
        return selected and (tag is None or runs.has_tag(view, view.rows(RUNS)[task.scope_id], tag))

    return Selection(index, group, matches)


@query("tasks.list-failed", "GET /failed-tasks", errors=(NOT_FOUND,))
def list_failed(view: View, request: ListFailedTasks) -> FailedTasks:
    """List the failed tasks that have not been retried, in the order of their submission.

    Filter by run (`scopeId`, with its descendants), by queue (`mailboxId`) and by a `tag` of the run, given as
    `name=value`. `GET /tasks` with `ids` returns their inputs and tracebacks. A page has fewer than `limit` tasks
    if their inputs are large, or if few tasks match.
    """
    selected = _select(view, request)
    rows = view.rows(MESSAGES)
    found, cursor = page(rows, selected.source, selected.group, request.limit, request.cursor, selected.matches)
    total = counts.failed(view, request.scope_id, request.mailbox_id) if request.tag is None else UNSET
    return FailedTasks(tasks=[_failed_task_view(view, task) for task in found], total=total, next_cursor=cursor)


def _failed_task_view(view: View, task: Message) -> FailedTask:
    assert task.ended_at_ms is not None, task
    run = retries.destination(view, task.scope_id) or view.rows(RUNS)[task.scope_id]
    obstacle = retries.direct_obstacle(view, task)
    return FailedTask(
        id=task.task_id,
        label=label_of(view, task),
        task_key=task.key,
        mailbox_id=task.mailbox_id,
        queue=view.rows(QUEUES)[task.mailbox_id].name,
        scope_id=task.scope_id,
        run_id=run.id,
        run_name=run.name,
        run_key=run.key,
        generation=task.generation or 1,
        attempt=task.attempt,
        error=failure_text(task),
        ended_at=time_text(task.ended_at_ms),
        retryable=obstacle is None,
        obstacle=obstacle or UNSET,
        cause=cause_view(task.cause),
        parent_id=UNSET if task.parent_id is UNSET else task_id_of(task.parent_id),
        received=is_received(view, task) if view.feature_level >= 9 else UNSET,
    )


@operation(
    "tasks.retry-many",
    "POST /failed-tasks/retry",
    since=2,
    always_stored=True,
    drains=False,
    audit=Audit.FULL,
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, BACKLOG_FULL, RESOURCE_EXHAUSTED),
    events=RETRY_EVENTS,
    later_fields={"tag": 4, "skip_sub_agents": 8},
)
def retry_many(context: Context, request: RetryFailedTasks) -> TasksRetried:
    """Retry up to 100 failed tasks, and skip those that cannot be retried.

    To continue, repeat the request with `cursor` set to `nextCursor`. The cursor covers only tasks submitted before the
    first request, so the series ends even if the new tasks fail too. The batch stops early if the inputs are large,
    or if a queue or the space becomes full. Fails with BACKLOG_FULL or RESOURCE_EXHAUSTED if no task fits.
    """
    selected, store, rows = _select(context, request), context.store, context.rows(MESSAGES)
    after, until = _bounds(context, request.cursor)
    cursor, by_size = encode_cursor(after), context.feature_level >= 3
    found, more = page(
        rows,
        selected.source,
        selected.group,
        request.limit,
        cursor,
        selected.matches,
        by_size=by_size,
        on_row=context.search,
    )
    begun = len(store.changes)
    tally = _Tally()
    for listed in found:
        if listed.number > until:
            break
        if tally.changed and (len(store.changes) - begun >= CHANGES_MAX or spaces.full_error(context) is not None):
            return tally.response(encode_cursor((after, until)))
        marks = len(store.changes), len(store.events)
        try:
            _retry_listed(context, rows[listed.id], request, tally)
        except ApiError as refusal:
            store.undo(*marks)
            if refusal.error is CONFLICT:
                tally.skipped += 1
            elif tally.changed:
                return tally.response(encode_cursor((after, until)))
            else:
                raise
        after = listed.number
    after = until if more is None else decode_cursor(more)
    return tally.response(encode_cursor((after, until)) if after < until else None)


@dataclass
class _Tally:
    changed: int = 0
    skipped: int = 0
    left_out: int = 0
    orphans: int = 0

    def response(self, cursor: str | None) -> TasksRetried:
        return TasksRetried(self.changed, self.skipped, cursor, self.left_out or UNSET, self.orphans or UNSET)


def _retry_listed(context: Context, task: Message, request: RetryFailedTasks, tally: _Tally) -> None:
    if task.retried_as is UNSET:  # otherwise it was replaced along with an earlier task
        if _is_left_out(context, task, request):
            tally.left_out += 1
            return
        counts_orphans = context.feature_level < 9
        is_orphan = counts_orphans and context.feature_level >= 8 and _has_parent_ended(context, task)
        retries.retry_directly(context, task)
        tally.orphans += is_orphan
    tally.changed += 1


def _is_left_out(view: View, task: Message, request: RetryFailedTasks) -> bool:
    if request.skip_sub_agents and task.parent_id is not UNSET:
        return True
    return request.skip_sub_agents is not False and view.feature_level >= 9 and is_received(view, task)


def is_received(view: View, task: Message) -> bool:
    """Return whether a lead has received a task's failure. One that still waits for a group follows a retry."""
    if task.failure_received or task.parent_id is UNSET:
        return task.failure_received is True
    view.search()
    first = view.rows(MESSAGES).get(task.family_id) or task  # a retried member has left its group's run
    if not retries.serves_group(view, first):
        return False
    return runs.effective(view, view.rows(RUNS)[first.scope_id]) != runs.ACTIVE or _has_parent_ended(view, task)


def _has_parent_ended(view: View, task: Message) -> bool:
    if task.parent_id is UNSET:
        return False
    view.search()
    parent = view.rows(MESSAGES).get(task.parent_id)
    return parent is None or task_histories.newest_generation(view, parent).state not in UNSETTLED


def _bounds(context: Context, cursor: str | None) -> tuple[int, int]:
    """Return the task numbers after which and up to which a bulk retry continues. Raises VALIDATION_FAILED."""
    match decode_cursor(cursor):
        case None:
            return 0, context.number()
        case (int(after), int(until)):
            return after, until
    raise ApiError(VALIDATION_FAILED, "cursor: invalid; pass the nextCursor of the previous bulk retry")
