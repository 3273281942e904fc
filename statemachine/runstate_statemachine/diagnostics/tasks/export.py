"""The API query from which clients write an exported job. Its response is a stored format: never change a field."""

from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import CONTENT_OR_ADMIN, query
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import CHILDREN, SUCCEEDED
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.tasks import forks, history_query
from runstate_statemachine.primitives.tasks.admission import HandlerRun
from runstate_statemachine.primitives.tasks.history_query import GetSteps, SentView, StepView
from runstate_statemachine.primitives.tasks.views import TaskView, task_view
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Cursor, Id, Request, Response
from runstate_statemachine.store.pagination import decode_cursor, encode_cursor, page

FORMAT = 1
SUB_AGENTS_MAX = 500  # of one page


class ExportTask(Request, frozen=True):
    task_id: Id
    cursor: Cursor | None = None


class ExportedJob(Response, frozen=True, kw_only=True):
    """A page of an exported job. `exportedJob` is the version of the format.

    `runs` has the task's run and its ancestors, nearest first, without those of groups. The fields from `historyId` to
    `messages` are those of `GET /tasks/{taskId}/steps` with `bodies`. `subAgents` has the children that have succeeded.
    """

    exported_job: int
    queue: str
    job: TaskView
    input: Raw
    runs: list[HandlerRun]
    history_id: str
    history_format: int | UnsetType = UNSET
    imported_delivery: int | UnsetType = UNSET
    inherited: int | UnsetType = UNSET
    records: list[StepView]
    messages: list[SentView]
    sub_agents: list[TaskView]
    next_cursor: str | None


@query("tasks.export", "GET /tasks/{taskId}/export", permissions=CONTENT_OR_ADMIN, errors=(NOT_FOUND, CONFLICT))
def export(view: View, request: ExportTask) -> ExportedJob:
    """Get an ended task with its input, its result, its history and the results of its children.

    The file of an exported job is the first page without `nextCursor`. Append the `records`, `messages` and `subAgents`
    of the later pages to it. Fails with CONFLICT if the task has not ended, was retried, or no longer has its content.
    """
    task = lifecycle.find_task(view, request.task_id)
    if (cause := forks.content_obstacle(view, task)) is not None:  # on every page, so that no file lacks a part
        raise ApiError(CONFLICT, f"failed to export job {task.task_id}: {cause}")
    record, message, child = _position(request.cursor)
    steps = history_query.get(view, GetSteps(task.task_id, record, message, bodies=True))
    children, more = page(
        view.rows(MESSAGES),
        CHILDREN,
        (task.family_id, SUCCEEDED),
        SUB_AGENTS_MAX,
        encode_cursor(child),
        lambda each: runs.is_visible(view, each),
    )
    child = decode_cursor(more) or max((each.number for each in children), default=child)
    lineage = runs.lineage(view, runs.find(view, task.scope_id))
    return ExportedJob(
        exported_job=FORMAT,
        queue=view.rows(QUEUES)[task.mailbox_id].name,
        job=replace(task_view(view, task, detailed=True), input=UNSET),
        input=Raw(forks.input_of(view, task)),
        runs=[
            HandlerRun(run.id, run.name, run.key or None, runs.tags_of(view, run))
            for run in lineage
            if not run.belongs_to_group
        ],
        history_id=steps.history_id,
        history_format=steps.format,
        imported_delivery=steps.imported_delivery,
        inherited=steps.inherited,
        records=steps.records,
        messages=steps.messages,
        sub_agents=[task_view(view, each) for each in children],
        next_cursor=encode_cursor((steps.next_record, steps.next_message, child)) if steps.more or more else None,
    )


def _position(cursor: str | None) -> tuple[int, int, int]:
    """Return the numbers of the last record, message and child of the previous pages."""
    match decode_cursor(cursor):
        case None:
            return 0, 0, 0
        case (int(record), int(message), int(child)) if min(record, message) >= 0:
            return record, message, child
    raise ApiError(VALIDATION_FAILED, "cursor: does not belong to an export; pass the nextCursor of its previous page")
