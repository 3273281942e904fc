"""Task admission: deliver the first task whose resource requirements can be met.

One operation acquires the lease, pool and quota units, budget reservations and the work limit slot, or none of them.
Grants and reservations belong to the run in which the handler works: the one that the worker named, unless the task was
submitted with `useRun`. Long polls wait on their node, outside the replicated state.
"""

from collections.abc import Hashable
from functools import partial
from itertools import repeat
from typing import Annotated, Literal, TypeAlias

from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_statemachine.core import steps
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, Offer, Park, operation
from runstate_statemachine.primitives.budgets.reservation_handlers import OnExpiry
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.queues import deliveries, lifecycle
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.builds import Build
from runstate_statemachine.primitives.queues.operations import requirements
from runstate_statemachine.primitives.queues.operations.receive_handlers import HistoryFormat, RollBackDelivery
from runstate_statemachine.primitives.queues.operations.requirements import RequirementsView
from runstate_statemachine.primitives.queues.records import UNDELIVERED, Message, task_id_of
from runstate_statemachine.primitives.queues.resources import ResourceRequirements
from runstate_statemachine.primitives.queues.selection import budget_keys, dispatch
from runstate_statemachine.primitives.queues.state import Queue
from runstate_statemachine.primitives.tasks import bulk, retries, task_histories
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import CONCURRENCY_LIMITED, NOT_FOUND, SCOPE_CANCELLED, ApiError
from runstate_statemachine.schema.types import (
    LEASE_SECONDS_DEFAULT,
    Id,
    LeaseSeconds,
    Name,
    Request,
    Response,
    WaitMs,
    time_text,
)
from runstate_statemachine.tenancy import agent_limit

TASKS_MAX = 64  # admitted by one operation
INPUT_BYTES_MAX = 256 << 10  # an operation admits no further task once their inputs reach this size
PASSED_OVER_MAX = 256  # tasks that the keys of budgets keep from starting, before an admission gives up

Omitted: TypeAlias = list[Literal["label", "ttl"]]

LATER_FIELDS = {"history_format": 4, "build": 8, "leftovers": 8, "on_expiry": 9}
ADMIT_ERRORS = (NOT_FOUND, SCOPE_CANCELLED, CONCURRENCY_LIMITED)
ADMIT_EVENTS = (
    "task.started",
    "grant.acquired",
    "grant.lapsed",
    "permit.waiter-signaled",
    "allowance.consumed",
    "budget.key-refused",
    "budget.reserved",
    "budget.released",
    "budget.reset",
    "task.failed",
    *lifecycle.TASK_END_GROUP_EVENTS,
)


class AdmitTask(Request, frozen=True):
    scope_id: Id
    mailbox_id: Id
    holder: Name
    holder_session: Name
    lease_seconds: LeaseSeconds | None = None
    wait_ms: WaitMs = 0
    include_descendants: bool = False
    history_format: HistoryFormat | None = None
    build: Name | None = None
    leftovers: bool = False
    on_expiry: OnExpiry = "RELEASE"


class AdmitTasks(AdmitTask, frozen=True, kw_only=True):
    max_tasks: Annotated[int, Meta(ge=1, le=TASKS_MAX)]


class HandlerRun(Response, frozen=True):
    """The run in which a task's handler works: the task's own run or, for a member of a group, the group's parent."""

    id: str
    name: str | None
    key: str | None
    tags: dict[str, str]


class TaskAdmitted(Response, frozen=True):
    """An admitted task and its lease.

    `scopeId` and `deadline` are those of the task. `grants`, `consumptions` and `reservations` are the IDs of the pool
    grants, quota consumptions and budget reservations acquired with it. `label` names the task for people, and
    `retryOf` is the failed task that it replaces. In a bulk admission, a task with `reservations` also has the
    `requirements` that were applied. `run` is present if the task was submitted with `useRun`.

    `originId` is the task's first generation. If the task works for a retry, `retriedAt` is the time of that retry,
    with which its handler can reopen earlier failures. `traceparent` and `tracestate` are as submitted. `omitted` lists
    the options that the producer did not give although they would have applied. `redelivered` is true if a handler may
    have started this work before: in an earlier attempt, before a postponement, or in the task that this one retries.
    `hasHook` is true if a failure hook follows unless the task succeeds.

    If the request has a `historyFormat`, and the task has no history and no messages yet, `emptyHistoryId` is the
    `historyId` that a read would return. The worker can then start without that read.
    """

    task_id: str
    task_key: str
    message_id: str
    scope_id: str
    payload: Raw
    attempt: int
    token: str
    lease_expires_at: str
    deadline: str | None
    grants: list[str]
    consumptions: list[str]
    reservations: list[str]
    label: str | UnsetType = UNSET
    retry_of: str | UnsetType = UNSET
    requirements: RequirementsView | UnsetType = UNSET
    run: HandlerRun | UnsetType = UNSET
    partition: str | UnsetType = UNSET
    per_partition: int | UnsetType = UNSET
    origin_id: str | UnsetType = UNSET
    retried_at: str | UnsetType = UNSET
    traceparent: str | UnsetType = UNSET
    tracestate: str | UnsetType = UNSET
    omitted: Omitted | UnsetType = UNSET
    redelivered: bool | UnsetType = UNSET
    has_hook: bool | UnsetType = UNSET
    empty_history_id: str | UnsetType = UNSET


class TasksAdmitted(Response, frozen=True):
    """At least one admitted task, in delivery order. Each has its own lease.

    `more` is true if another task could have started after the last one.
    """

    tasks: list[TaskAdmitted]
    more: bool | UnsetType = UNSET


def _offer(view: View, request: AdmitTask) -> Offer:
    run = dispatch.require_run(view, request.scope_id)
    queue = queues.find(view, request.mailbox_id)
    worker = request.holder, request.holder_session
    offer = dispatch.offer(
        view,
        queue,
        run.id,
        worker,
        descendants=request.include_descendants,
        admission=True,
        history_format=request.history_format or 0,
        build=Build(request.build, request.leftovers),
    )
    if offer.count:
        agent_limit.require_capacity(view, *worker)
    return offer


def _waiter_group_key(request: AdmitTask) -> Hashable:
    abilities = request.history_format, request.build, request.leftovers
    return request.scope_id, request.mailbox_id, request.include_descendants, abilities


def _undo(admitted: TaskAdmitted) -> list[RollBackDelivery]:
    return [RollBackDelivery(admitted.message_id, admitted.token)]


def _undo_many(admitted: TasksAdmitted) -> list[RollBackDelivery]:
    return [RollBackDelivery(task.message_id, task.token) for task in admitted.tasks]


@operation(
    "tasks.admit",
    "POST /tasks/admit",
    drains=True,
    audit=Audit.NONE,
    errors=ADMIT_ERRORS,
    events=ADMIT_EVENTS,
    park=Park(offer=_offer, group=_waiter_group_key, rollback="messages.take-back", undo=_undo),
    later_fields=LATER_FIELDS,
)
def admit(context: Context, request: AdmitTask) -> TaskAdmitted | None:
    """Lease the first task that can start now, together with the resources that it requires.

    Waits up to `waitMs`, and returns 204 if no task can start. `includeDescendants` also admits tasks of descendant
    runs. A task with recorded steps is skipped unless `historyFormat` covers them. Fails with SCOPE_CANCELLED if the
    run has ended for any reason.

    A task that `build` has declined is skipped too. With `leftovers`, so is every task that no build has declined.

    A split budget reserves from the key of the task's run. A task fails here, without an attempt, if its run lacks the
    budget's tag or has spent its budget per run. With `onExpiry` CHARGE, a reservation that ends with the task's lease
    is charged instead of released, until a final settlement replaces that charge.
    """
    dispatch.require_run(context, request.scope_id)
    return _admit(queues.find(context, request.mailbox_id), context, request)


@operation(
    "tasks.admit-many",
    "POST /tasks/admit-many",
    drains=True,
    audit=Audit.NONE,
    errors=ADMIT_ERRORS,
    events=ADMIT_EVENTS,
    park=Park(
        offer=_offer, group=_waiter_group_key, rollback="messages.take-back", undo=_undo_many, size_field="max_tasks"
    ),
    items_field="tasks",
    since=2,
    later_fields=LATER_FIELDS,
)
def admit_many(context: Context, request: AdmitTasks) -> TasksAdmitted | None:
    """Lease up to `maxTasks` tasks that can start now, each as `POST /tasks/admit` does.

    Waits up to `waitMs` for the first task, and returns 204 if none can start. It never waits for more. Waiting workers
    share the tasks, and large inputs end a response early, so `more` can be true with fewer than `maxTasks`.
    """
    dispatch.require_run(context, request.scope_id)
    queue = queues.find(context, request.mailbox_id)
    admit_one = partial(_admit, queue, with_requirements=True)
    tasks: list[TaskAdmitted] = []
    size = 0
    for task in bulk.run_until_rejected(context, admit_one, repeat(request, request.max_tasks)):
        if task is None:
            return TasksAdmitted(tasks) if tasks else None
        tasks.append(task)
        size += len(task.payload)
        if size >= INPUT_BYTES_MAX:
            break
    try:
        more = _next_task(context, queue, request) is not None
    except ApiError:  # the entry is too busy for the search
        more = True
    return TasksAdmitted(tasks, more=more or UNSET)


def _next_task(view: View, queue: Queue, request: AdmitTask) -> Message | None:
    worker, descendants = (request.holder, request.holder_session), request.include_descendants
    return dispatch.next_message(
        view,
        queue,
        request.scope_id,
        worker,
        descendants=descendants,
        admission=True,
        history_format=request.history_format or 0,
        build=Build(request.build, request.leftovers),
    )


def _select(context: Context, queue: Queue, request: AdmitTask) -> tuple[Message, ResourceRequirements] | None:
    """Return the first task that can start, with what it takes."""
    for _ in steps.bounded(context, range(PASSED_OVER_MAX)):
        task = _next_task(context, queue, request)
        if task is None:
            break
        wanted, _limit_id = dispatch.bucket_requirements(queue, (task.needs, task.limit_id, ""))
        if not wanted.budgets:
            return task, wanted
        if (resolved := budget_keys.resolve(context, task, wanted)) is not None:
            return task, resolved
    return None


def _admit(
    queue: Queue, context: Context, request: AdmitTask, *, with_requirements: bool = False
) -> TaskAdmitted | None:
    selected = _select(context, queue, request)
    if selected is None:
        return None
    task, wanted = selected
    seconds = request.lease_seconds or LEASE_SECONDS_DEFAULT
    run_id, holder, session = request.scope_id, request.holder, request.holder_session
    run = _handler_run(context, task) if task.use_run else UNSET
    owner = run_id if run is UNSET else run.id
    task_run_id = _task_run(context, task).id if wanted.budgets else ""
    taken = queue_resources.take(
        context,
        wanted,
        scope_id=owner,
        holder=holder,
        session=session,
        seconds=seconds,
        task_run_id=task_run_id,
        charge_on_expiry=request.on_expiry == "CHARGE",
    )
    at_level_4 = context.feature_level >= 4
    redelivered = at_level_4 and _may_have_started(task)
    if task.limit_id and not task.slot:
        task = deliveries.take_slot(context, task)
    task = deliveries.deliver(
        context,
        task,
        through=run_id,
        holder=holder,
        session=session,
        seconds=seconds,
        taken=taken,
        history_format=request.history_format,
        build=request.build,
    )
    assert task.lease is not None
    return TaskAdmitted(
        task_id=task.task_id,
        task_key=task.key,
        message_id=task.id,
        scope_id=task.scope_id,
        payload=Raw(task.payload),
        attempt=task.attempt,
        token=task.lease.token,
        lease_expires_at=context.lease_text(task.lease.deadline_ms),
        deadline=None if task.deadline_ms is None else time_text(task.deadline_ms),
        grants=list(taken.grants),
        consumptions=list(taken.consumptions),
        reservations=list(taken.reservations),
        label=task.label,
        retry_of=UNSET if task.retry_of is UNSET else task_id_of(task.retry_of),
        requirements=requirements.requirements_view(context, wanted)
        if with_requirements and taken.reservations
        else UNSET,
        run=run,
        partition=task.partition,
        per_partition=task.per_partition,
        origin_id=(task.origin_id or task.task_id) if at_level_4 else UNSET,
        retried_at=UNSET if task.retried_at_ms is UNSET else time_text(task.retried_at_ms),
        traceparent=task.traceparent,
        tracestate=task.tracestate,
        omitted=(at_level_4 and _omitted(context, task)) or UNSET,
        redelivered=redelivered or UNSET,
        has_hook=(queue.hook_id is not UNSET and task.hook_for is UNSET) or UNSET,
        empty_history_id=_empty_history_id(context, task) if request.history_format else UNSET,
    )


def _empty_history_id(context: Context, task: Message) -> str | UnsetType:
    if context.feature_level < 9 or histories.find(context, task.history_id) is not None:
        return UNSET
    return task_histories.public_id(context, task)


def _is_retry(task: Message) -> bool:
    return task.retry_of is not UNSET or task.origin_id is not UNSET  # an imported retry has only the second


def _may_have_started(task: Message) -> bool:
    """Return whether a handler may have seen a ready task. The record tells only how the last delivery ended."""
    deliveries_so_far = task.last_lease_generation - (task.lease_floor or 0)
    return deliveries_so_far > (1 if task.returned == UNDELIVERED else 0) or _is_retry(task)


def _omitted(view: View, task: Message) -> Omitted:
    """Return the options that a task's producer left out. A member of a group, which a retry may be, takes no TTL."""
    omitted: Omitted = ["label"] if task.label_derived else []
    if task.ttl_ms is UNSET and not _is_retry(task) and not retries.serves_group(view, task):
        omitted.append("ttl")
    return omitted


def _handler_run(view: View, task: Message) -> HandlerRun:
    run = _task_run(view, task)
    return HandlerRun(run.id, run.name, run.key or None, runs.tags_of(view, run))


def _task_run(view: View, task: Message) -> runs.Run:
    return retries.destination(view, task.scope_id) or view.rows(runs.RUNS)[task.scope_id]
