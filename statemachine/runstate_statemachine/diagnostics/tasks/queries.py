"""API queries that read one task, or a filtered list of tasks."""

from collections.abc import Hashable, Sequence
from typing import Literal

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import query
from runstate_statemachine.diagnostics.awaited import WaitReader
from runstate_statemachine.diagnostics.tasks import family, progress
from runstate_statemachine.diagnostics.waiters import summarize_resource
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    BY_KEY,
    CHILDREN,
    DURABLE_IN_QUEUE,
    DURABLE_IN_SPACE,
    RUNNING,
    SUCCEEDED,
    TASK_FINAL_STATES,
    TASKS_IN_QUEUE,
    TASKS_IN_RUN,
    TASKS_IN_SPACE,
    UNSETTLED_TASKS,
    UNSUCCESSFUL,
    Message,
    message_id_of,
)
from runstate_statemachine.primitives.tasks.views import State, TaskAwaited, TaskView, state_of, task_view
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    NOT_FOUND,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import (
    LIST_LIMIT_DEFAULT,
    Cursor,
    Id,
    Key,
    Limit,
    Name,
    Request,
    Response,
    Text,
    Time,
    WaitMs,
    time_ms,
)
from runstate_statemachine.store.pagination import PAGE_BYTES_MAX, decode_cursor, encode_cursor, page
from runstate_statemachine.store.tables import Ordered, Topic

MERGED_RUNS_MAX = 1_000


class GetTask(Request, frozen=True):
    task_id: Id
    wait_ms: WaitMs = 0
    started: bool = False


class ListTasks(Request, frozen=True):
    scope_id: Id | None = None
    mailbox_id: Id | None = None
    state: State | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None
    order: Literal["oldest", "newest"] = "oldest"
    include_descendants: bool = False
    task_key: Key | None = None
    parent_id: Id | None = None
    waits_for: Literal["message"] | None = None
    search: Key | None = None
    ids: Text | None = None
    include_ended: bool = False
    build: Name | None = None
    declined: bool = False
    created_after: Time | None = None
    created_before: Time | None = None

    @property
    def is_for_unfinished(self) -> bool:
        return self.waits_for is not None or self.declined or (self.search is not None and not self.include_ended)


class Tasks(Response, frozen=True):
    tasks: list[TaskView]
    next_cursor: str | None


def _topics(view: View, request: GetTask) -> Sequence[Topic]:
    task = view.rows(MESSAGES).get(message_id_of(request.task_id))
    lineage = [] if task is None else runs.lineage_topics(view, task.scope_id)
    return [lifecycle.topic(message_id_of(request.task_id)), *lineage]


@query(
    "tasks.get",
    "GET /tasks/{taskId}",
    errors=(NOT_FOUND,),
    topics=_topics,
    settled=lambda response: not isinstance(response, TaskAwaited),
)
def get(view: View, request: GetTask) -> TaskView:
    """Get a task, optionally waiting for it to end.

    Waits up to `waitMs`. With `started`, the wait also ends when the task is running.
    """
    task = lifecycle.find_task(view, request.task_id)
    state = state_of(view, task)
    over = state in TASK_FINAL_STATES or (request.started and state == RUNNING)
    return _detailed_view(view, task, WaitReader(view), TaskView if over else TaskAwaited)


def _detailed_view(view: View, task: Message, reader: WaitReader, into: type[TaskView] = TaskView) -> TaskView:
    shown = task_view(view, task, into, detailed=True)
    if (waiter := progress.limiting_waiter(view, task)) is not None:
        shown = replace(shown, limited_by=summarize_resource(view, waiter.kind, waiter.line).name)
    waits_for = reader.waits_for(task)
    return shown if waits_for is UNSET else replace(shown, waits_for=waits_for)


@query("tasks.list", "GET /tasks", errors=(NOT_FOUND,))
def list_tasks(view: View, request: ListTasks) -> Tasks:
    """List tasks, oldest first unless `order` is `newest`.

    Filter by run (`scopeId`, and its descendants with `includeDescendants`), by queue (`mailboxId`) and by `state`. A
    page has fewer than `limit` tasks if their inputs or results are large, if they have many waits, or if few match.

    `taskKey` selects the task that has this key in the run `scopeId` itself. `parentId` selects the newest
    generations of a task's children. `waitsFor=message` selects the tasks that wait for a message. `search` selects the
    unfinished tasks whose label or key contains a text, in any case, and with `includeEnded` the others too. `build`
    selects by the build of the last attempt, and `declined` the unfinished tasks that a build has declined.
    `createdAfter` includes its time, and `createdBefore` does not.

    `ids` is a comma-separated list of tasks, and takes no other parameter than `cursor`. The response has those that
    exist, in that order, each with all the fields of `GET /tasks/{taskId}`.
    """
    if request.ids is not None:
        return _read_many(view, request.ids.split(","), request)
    mailbox_id = request.mailbox_id
    if request.task_key is not None and request.scope_id is None:
        raise ApiError(VALIDATION_FAILED, "taskKey: a key is unique only in its run; pass scopeId too")
    if mailbox_id is not None:
        queues.find(view, mailbox_id)
    root = None if request.scope_id is None else runs.find(view, request.scope_id).id
    parent_id = None if request.parent_id is None else lifecycle.find_task(view, request.parent_id).family_id
    rows = view.rows(MESSAGES)
    state = request.state
    after_ms = None if request.created_after is None else time_ms(request.created_after)
    before_ms = None if request.created_before is None else time_ms(request.created_before)
    reader = WaitReader(view)
    found: list[TaskView] = []

    def may_match(key: str) -> bool:
        if mailbox_id is not None and not rows.is_in_group(TASKS_IN_QUEUE, mailbox_id, key):
            return False
        if request.is_for_unfinished and rows.is_settled(key):
            return False
        if state is None:
            return True
        return _final_state(view, key) == state if rows.is_settled(key) else state != SUCCEEDED

    def is_too_old(task: Message) -> bool:
        return after_ms is not None and task.created_at_ms < after_ms

    def is_too_new(task: Message) -> bool:
        return before_ms is not None and task.created_at_ms >= before_ms

    def collect(task: Message) -> bool:
        if is_too_old(task) or is_too_new(task) or not _matches(view, task, request, root, parent_id):
            if rows.is_settled(task.id):  # it had to be decoded
                reader.reads += 1
            return False
        waits_for = reader.waits_for(task)
        if request.waits_for is not None and (waits_for is UNSET or not waits_for.messages):
            return False
        found.append(replace(task_view(view, task), waits_for=waits_for))
        return True

    if request.task_key is not None:
        holder = rows.find(BY_KEY, (root, request.task_key))
        if holder is not None and may_match(holder.id):
            collect(holder)
        return Tasks(found, None)
    index, (group, *more_groups) = _source(view, request, root, parent_id)
    _, cursor = page(
        rows,
        index,
        group,
        request.limit,
        request.cursor,
        collect,
        may_match=may_match,
        reverse=request.order == "newest",
        stop=is_too_old if request.order == "newest" else is_too_new,
        more_groups=more_groups,
        is_full=reader.is_full,
    )
    return Tasks(found, cursor)


def _read_many(view: View, ids: list[str], request: ListTasks) -> Tasks:
    if request != ListTasks(ids=request.ids, cursor=request.cursor):
        raise ApiError(VALIDATION_FAILED, "ids: cannot be combined with a filter, an order or a limit; remove those")
    start = decode_cursor(request.cursor) or 0
    if not isinstance(start, int) or not 0 <= start < len(ids):
        raise ApiError(VALIDATION_FAILED, "cursor: does not belong to these ids; pass the previous page's nextCursor")
    reader = WaitReader(view)
    found: list[TaskView] = []
    size = 0
    for position in range(start, len(ids)):
        if size >= PAGE_BYTES_MAX or reader.is_full():
            return Tasks(found, encode_cursor(position))
        try:
            task = lifecycle.find_task(view, ids[position])
        except ApiError:
            continue
        found.append(_detailed_view(view, task, reader))
        size += MESSAGES.size(task)
    return Tasks(found, None)


def _source(
    view: View, request: ListTasks, root: str | None, parent_id: str | None
) -> tuple[Ordered[Message], list[Hashable]]:
    """Return the index and its groups that have all matching tasks, and few others."""
    if parent_id is not None:
        return CHILDREN, [(parent_id, state) for state in family.ORDER]
    sources: list[tuple[Ordered[Message], list[Hashable]]] = []
    queue_id = request.mailbox_id
    if request.waits_for is not None:
        sources.append((DURABLE_IN_QUEUE, [queue_id]) if queue_id else (DURABLE_IN_SPACE, [view.space]))
    elif request.is_for_unfinished:
        sources.append((UNSETTLED_TASKS, [view.space]))
    if root is not None:
        below = descendant_runs(view, root) if request.include_descendants else []
        if below is not None:
            sources.append((TASKS_IN_RUN, [root, *below]))
    if not sources:
        return (TASKS_IN_QUEUE, [queue_id]) if queue_id else (TASKS_IN_SPACE, [view.space])
    # All of these indexes have the same order, so a cursor stays valid if the next page uses another.
    return min(sources, key=lambda source: sum(view.rows(MESSAGES).count(source[0], group) for group in source[1]))


def _matches(view: View, task: Message, request: ListTasks, root: str | None, parent_id: str | None) -> bool:
    if root is not None and root not in (task.path if request.include_descendants else (task.scope_id,)):
        return False
    if parent_id is not None and task.parent_id != parent_id:
        return False
    if request.build not in (None, task.build) or (request.declined and not task.declined_by):
        return False
    if request.is_for_unfinished and state_of(view, task) in TASK_FINAL_STATES:
        return False
    # Case differs slightly between Unicode releases. That is harmless here, because no operation searches.
    text = None if request.search is None else request.search.lower()
    if text is not None and not any(text in name.lower() for name in (task.display_name, task.key)):
        return False
    return runs.is_visible(view, task) and (request.state is None or state_of(view, task) == request.state)


def descendant_runs(view: View, scope_id: str) -> list[str] | None:
    """Return the IDs of a run's descendants, or None if there are so many that a scan of all tasks is cheaper."""
    found, path = list[str](), [scope_id]
    while len(found) <= MERGED_RUNS_MAX:
        runs.walk_on(view, path, descend=True)
        if not path:
            return found
        found.append(path[-1])
    return None


def _final_state(view: View, message_id: str) -> str:
    """Return the state of an ended task without reading it."""
    rows = view.rows(MESSAGES)
    for state in UNSUCCESSFUL.states:
        if rows.is_in_group(UNSUCCESSFUL, (view.space, state), message_id):
            return state
    return SUCCEEDED
