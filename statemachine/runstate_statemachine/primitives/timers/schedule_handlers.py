"""API operations that declare, cancel and list schedules: recurring timers that submit a task to a queue."""

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation, query
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.operations import requirements
from runstate_statemachine.primitives.queues.operations.requirements import Requirements
from runstate_statemachine.primitives.queues.records import task_id_of
from runstate_statemachine.primitives.queues.state import KeyedBy
from runstate_statemachine.primitives.tasks import options
from runstate_statemachine.primitives.tasks.options import TaskOptions
from runstate_statemachine.primitives.tasks.submission import NewRunTask, check_options, with_job_options
from runstate_statemachine.primitives.timers import recurrence, scheduled_tasks
from runstate_statemachine.primitives.timers import state as timers
from runstate_statemachine.primitives.timers.recurrence import (
    Cron,
    EverySeconds,
    OffsetMs,
    Recurrence,
    TimeZone,
    WallMs,
)
from runstate_statemachine.primitives.timers.scheduled_tasks import ScheduledTask
from runstate_statemachine.primitives.timers.state import SCHEDULES_IN_QUEUE, SCHEDULES_IN_SPACE, TIMERS, Timer
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    CONFLICT,
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    SCOPE_CANCELLED,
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
    Payload,
    Request,
    Response,
    Time,
    TtlMs,
    time_ms,
    time_text,
)
from runstate_statemachine.store.pagination import page


class OneSchedule(Request, frozen=True):
    scope_id: Id
    mailbox_id: Id
    name: Name


class DeclareSchedule(TaskOptions, frozen=True):
    scope_id: Id
    mailbox_id: Id
    name: Name
    every_seconds: EverySeconds | None = None
    cron: Cron | None = None
    time_zone: TimeZone | None = None
    input: Payload | UnsetType = UNSET
    requirements: Requirements | None = None
    ttl_ms: TtlMs | None = None
    at: Time | None = None
    last_task_key: Key | None = None
    imported: bool = False
    first_ms: WallMs = 0
    offset_ms: OffsetMs | UnsetType = UNSET
    keyed_by: KeyedBy | None = None


class ListSchedules(Request, frozen=True):
    mailbox_id: Id | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class ScheduleView(Response, frozen=True):
    """A schedule. `id` is that of its timer.

    `waitsForTask` is true from a skipped time until the last task ends. `nextFireAt` is then null, as it is while the
    leader computes a cron time. `errorCode` says why the task for `nextFireAt` could not be submitted yet.
    """

    id: str
    name: str
    scope_id: str
    mailbox_id: str
    next_fire_at: str | None
    every_seconds: int | UnsetType = UNSET
    cron: str | UnsetType = UNSET
    time_zone: str | UnsetType = UNSET
    waits_for_task: bool | UnsetType = UNSET
    error_code: str | UnsetType = UNSET
    last_task_id: str | UnsetType = UNSET
    last_fired_at: str | UnsetType = UNSET


class ScheduleCancelled(Response, frozen=True):
    """`cancelled` is false if there was no such schedule."""

    cancelled: bool


class Schedules(Response, frozen=True):
    schedules: list[ScheduleView]
    next_cursor: str | None


def schedule_view(view: View, timer: Timer) -> ScheduleView:
    assert timer.task is not UNSET, timer
    fields, last_id = recurrence.facts(timer.recurrence), scheduled_tasks.last_id(view, timer.scope_id, timer.task)
    return ScheduleView(
        id=timer.id,
        name=timer.name or "",
        scope_id=timer.scope_id,
        mailbox_id=timer.task.mailbox_id,
        next_fire_at=None if timer.spent else time_text(timer.fire_at_ms),
        every_seconds=fields.get("everySeconds", UNSET),
        cron=fields.get("cron", UNSET),
        time_zone=fields.get("timeZone", UNSET),
        waits_for_task=timer.paused or UNSET,
        error_code=timer.task.error_code or UNSET,
        last_task_id=UNSET if last_id is None else task_id_of(last_id),
        last_fired_at=UNSET if timer.fired_at_ms is None else time_text(timer.fired_at_ms),
    )


def _find(view: View, request: OneSchedule | DeclareSchedule) -> Timer | None:
    run, queue = runs.find(view, request.scope_id), queues.find(view, request.mailbox_id)
    return view.rows(TIMERS).find(timers.BY_NAME, (run.id, request.name, queue.id))


def _requested(view: View, request: DeclareSchedule, timer: Timer | None) -> tuple[Recurrence, ScheduledTask]:
    """Validate a declaration, and return the recurrence and the task that the timer must have."""
    runs.require_active(view, request.scope_id)
    asked = recurrence.from_request(request.every_seconds, request.cron, request.time_zone, None)
    if asked is None:
        raise ApiError(VALIDATION_FAILED, "cron: is required unless everySeconds is given")
    queue = queues.find(view, request.mailbox_id)
    prefix = scheduled_tasks.key_prefix(queue, request.name)
    new = NewRunTask(prefix, request.input, requirements=request.requirements, **options.given(request))
    new = with_job_options(queue, replace(new, keyed_by=request.keyed_by))
    if request.last_task_key is not None and not request.last_task_key.startswith(prefix):
        raise ApiError(VALIDATION_FAILED, "lastTaskKey: must be the key of a task of this schedule")
    check_options(queue, new)
    if new.requirements is not None:
        requirements.resolve(view, new.requirements)
    template = msgspec.json.encode(replace(new, ttl_ms=None, keyed_by=None))
    if timer is None or timer.task is UNSET:
        return asked, ScheduledTask(queue.id, template, new.ttl_ms, request.last_task_key or "")
    return asked, replace(timer.task, template=template, ttl_ms=new.ttl_ms)


def _look_up(view: View, request: DeclareSchedule) -> ScheduleView | None:
    timer = _find(view, request)
    requested = _requested(view, request, timer)
    return schedule_view(view, timer) if timer is not None and (timer.recurrence, timer.task) == requested else None


@operation(
    "schedules.declare",
    "POST /schedules",
    idempotent=True,
    lookup=_look_up,
    drains=False,
    audit=Audit.NONE,
    statuses=(200, 201),
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("timer.created", "timer.changed", *timers.SCHEDULE_EVENTS),
    server_fields=("first_ms", "offset_ms"),
    since=3,
    later_fields={"imported": 9, "offset_ms": 9, "keyed_by": 9},
)
def declare(context: Context, request: DeclareSchedule) -> ScheduleView:
    """Create or update the schedule with this name in a run and a queue.

    At each time of `cron` or `everySeconds`, the cluster submits a task with the given fields. `input` defaults to the
    scheduled time in `timeZone`. A time is skipped while the previous task is unfinished. A submission that is
    rejected, for example by a full queue, is tried again every minute. An update that keeps the recurrence also keeps
    the next time.

    `at` overrides the first time of a new recurrence. `lastTaskKey` gives a new schedule its previous task. A step of a
    new `cron` must not exceed its field, unless `imported` marks a schedule of an export. With a `keyedBy` of CALLER,
    the queue's `jobOptions` apply to its tasks.
    """
    timer = _find(context, request)
    asked, task = _requested(context, request, timer)
    recurrence.check_steps(context, request.cron, None if timer is None else timer.recurrence, request.imported)
    first_ms = request.first_ms if asked.every_seconds is None else context.wall_now_ms + asked.every_seconds * 1000
    if request.at is not None:
        first_ms = time_ms(request.at)
    # A time whose submission was rejected still gets its task.
    keeps_time = timer is not None and (asked == timer.recurrence or task.error_code)
    if not keeps_time:
        task = replace(task, offset_ms=request.offset_ms)
    if timer is None:
        context.mark_created()
        timer = timers.arm(context, runs.find(context, request.scope_id), request.name, first_ms, asked, task)
    else:
        timer = timers.change(context, replace(timer, task=task), asked, None if keeps_time else first_ms)
    return schedule_view(context, timer)


@operation(
    "schedules.cancel",
    "POST /schedules/cancel",
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND,),
    events=("timer.cancelled",),
    since=3,
)
def cancel(context: Context, request: OneSchedule) -> ScheduleCancelled:
    """End a schedule, if it exists. The tasks that it has submitted are unaffected."""
    timer = _find(context, request)
    if timer is None or timers.run_has_ended(context, timer):
        return ScheduleCancelled(False)
    timers.cancel(context, timer)
    return ScheduleCancelled(True)


@query("schedules.list", "GET /schedules", errors=(NOT_FOUND,))
def list_schedules(view: View, request: ListSchedules) -> Schedules:
    """List the schedules of the space or of one queue, oldest first."""
    index, group = SCHEDULES_IN_SPACE, view.space
    if request.mailbox_id is not None:
        index, group = SCHEDULES_IN_QUEUE, queues.find(view, request.mailbox_id).id
    found, cursor = page(
        view.rows(TIMERS), index, group, request.limit, request.cursor, lambda one: not timers.run_has_ended(view, one)
    )
    return Schedules([schedule_view(view, timer) for timer in found], cursor)
