"""The API representation of tasks, based on their effective status."""

from typing import Literal, TypeAlias

from msgspec import UNSET, Raw, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.core.events import cursor_of
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.queues.causes import FailureCauseView, cause_view
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.operations import requirements
from runstate_statemachine.primitives.queues.operations.requirements import RequirementsView
from runstate_statemachine.primitives.queues.records import (
    DELAYED,
    FAILED,
    LEASED,
    SUCCEEDED,
    TASK_FINAL_STATES,
    TASK_STATE_NAMES,
    EndedHook,
    LastEvent,
    Message,
    MessageStatus,
    effective_status,
    lease_expiry_error,
    task_id_of,
)
from runstate_statemachine.primitives.queues.selection import budget_keys
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.tasks import hook_holds, hooks, subscriptions
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.types import NULL, Response, time_text

State: TypeAlias = Literal["PENDING", "RUNNING", "SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED"]


class TaskEvent(Response, frozen=True):
    """An application event of a task."""

    event_id: str
    type: str
    scope_id: str
    created_at: str
    data: Raw


class AwaitedMessage(Response, frozen=True):
    """An open wait of a history. `step` is its record, and `until` its deadline. Without `topics`, it takes any.

    `questionId` is present if the wait has a question.
    """

    step: int
    topics: tuple[str, ...]
    since: str
    until: str | None
    question_id: str | UnsetType = UNSET


class TaskLink(Response, frozen=True):
    """The names of another task."""

    id: str
    task_key: str
    label: str


class AwaitedGroup(Response, frozen=True):
    """A group for which a task waits. `pending` counts the members that have not ended."""

    id: str
    scope_id: str
    members: int
    pending: int


class WaitsFor(Response, frozen=True):
    """What an unfinished task waits for. `messages` covers its first 256 open waits."""

    messages: list[AwaitedMessage]
    tasks: list[TaskLink]
    groups: list[AwaitedGroup]


class HookView(Response, frozen=True):
    """An unfinished failure hook. `queue` is the name of its queue, and `taskId` is its job, once it has one.

    `heldUntil` is present while it waits for a worker that may still run code of the task.
    """

    queue: str
    undo: bool
    failed: bool
    task_id: str | UnsetType = UNSET
    held_until: str | UnsetType = UNSET


class EndedHookView(Response, frozen=True):
    """A failure hook that has `succeeded`, or else was given up."""

    undo: bool
    succeeded: bool
    at: str


class TaskView(Response, frozen=True):
    """A task.

    `attempt` is the number of the current or last delivery, or 0 before the first.
    `holder` and `leaseExpiresAt` are present while the task is RUNNING.
    `outcome` is the result of a task that SUCCEEDED, or null if the worker returned none.
    `outcomeReason` says why a task ended in any other state.
    `lastError` is the error of the last failed attempt, even if its lease expired.
    `delayedUntil` is present while delivery is delayed.
    `workLimit` names the work limit in which the task takes a slot.
    `requirements` is absent if the queue's requirements apply.
    `subscribers` is the number of subscribers.
    `endedAt` is when the final state was recorded.
    `label` names the task for people.
    `generation` is 1, and one higher for each retry. `retryOf` is the failed task that this one replaces, and
    `retriedAs` is the task that replaces this one.
    `traceback` is that of the last failed attempt, and `input` is that of an ended task that kept it. Only
    reads by ID return these two.
    `startedAt` and `lastHolder` describe the current or last attempt. `ttlMs`, `useRun`, `partition` and `perPartition`
    are as submitted. `postponed` is true if the worker asked for the current delay. `lastEvent` is the latest
    application event.
    `originId` is the first generation, if that is another task. `retriedAt` is the time of the retry for which the task
    works. `resent` is true for a successor that does not have the key. `cause` is the refusal that failed the last
    attempt. `steps` is present if the task has a history, and is the number of records that were appended to it.
    `parentId` is the first generation of the task whose handler sent this one.
    `waitsFor` is present while the task waits for a message or for other tasks. Only reads of `/tasks` return it.
    `limitedBy` is the quota, pool or budget for which a running task's handler waits. Only reads by ID return it.
    `declinedBy` lists the builds that could not replay an unfinished task.
    `hookFor` is present in the job of a failure hook, and is the task that has ended. That task has a `hook` until the
    hook has succeeded or is given up, and then an `endedHook`.
    `build` is that of the current or last attempt's worker, so an ended task has the build that finished it.
    `forkOf` is the task of which this job is a fork.
    """

    id: str
    task_key: str
    scope_id: str
    mailbox_id: str
    message_id: str
    state: State
    attempt: int
    priority: int
    subscribers: int
    created_at: str
    deadline: str | None
    holder: str | UnsetType = UNSET
    lease_expires_at: str | UnsetType = UNSET
    delayed_until: str | UnsetType = UNSET
    work_limit: str | UnsetType = UNSET
    requirements: RequirementsView | UnsetType = UNSET
    outcome: Raw | UnsetType = UNSET
    outcome_reason: str | UnsetType = UNSET
    last_error: str | UnsetType = UNSET
    ended_at: str | UnsetType = UNSET
    label: str | UnsetType = UNSET
    generation: int | UnsetType = UNSET
    retry_of: str | UnsetType = UNSET
    retried_as: str | UnsetType = UNSET
    traceback: str | UnsetType = UNSET
    input: Raw | UnsetType = UNSET
    started_at: str | UnsetType = UNSET
    last_holder: str | UnsetType = UNSET
    ttl_ms: int | UnsetType = UNSET
    use_run: bool | UnsetType = UNSET
    partition: str | UnsetType = UNSET
    per_partition: int | UnsetType = UNSET
    postponed: bool | UnsetType = UNSET
    last_event: TaskEvent | UnsetType = UNSET
    origin_id: str | UnsetType = UNSET
    retried_at: str | UnsetType = UNSET
    resent: bool | UnsetType = UNSET
    cause: FailureCauseView | UnsetType = UNSET
    steps: int | UnsetType = UNSET
    parent_id: str | UnsetType = UNSET
    waits_for: WaitsFor | UnsetType = UNSET
    limited_by: str | UnsetType = UNSET
    declined_by: list[str] | UnsetType = UNSET
    hook_for: str | UnsetType = UNSET
    hook: HookView | UnsetType = UNSET
    ended_hook: EndedHookView | UnsetType = UNSET
    build: str | UnsetType = UNSET
    fork_of: str | UnsetType = UNSET


class TaskAwaited(TaskView, frozen=True):
    """A task view that does not end a long poll: the task has not reached the awaited state."""


def state_of(view: View, task: Message) -> State:
    """Return the current API state of a task."""
    return public_state(effective_status(view, task))


def public_state(status: MessageStatus) -> State:
    """Map a message status to a task's API state."""
    return TASK_STATE_NAMES.get(status.state, status.state)  # type: ignore[return-value]


def failure_text(task: Message) -> str:
    """Return why the last attempt of a failed task failed. In an old record, an expiry has not set `error`."""
    if task.reason.startswith(budget_keys.REASON):
        return task.reason
    if not task.returned and task.lease is not None:
        return lease_expiry_error(task.lease)
    return task.error or "the worker reported a failure without an error message"


def task_view(view: View, task: Message, into: type[TaskView] = TaskView, *, detailed: bool = False) -> TaskView:
    """Return the API representation of a task. `detailed` adds the traceback, and an input kept for a retry."""
    current = view.feature_level >= 2
    status = effective_status(view, task)
    running = task.lease if status.state == LEASED else None
    last = task.lease if (task.attempt or task.postponed) and view.feature_level >= 3 else None
    limit = view.rows(work_limits.LIMITS).get(task.limit_id)
    ended = status.state in TASK_FINAL_STATES
    succeeded = NULL if task.outcome is None else Raw(task.outcome)
    history = None if task.history_id is UNSET else histories.find(view, task.history_id)
    return into(
        id=task.task_id,
        task_key=task.key,
        scope_id=task.scope_id,
        mailbox_id=task.mailbox_id,
        message_id=task.id,
        state=public_state(status),
        attempt=task.attempt,
        priority=task.priority,
        subscribers=subscriptions.count(view, task),
        created_at=time_text(task.created_at_ms),
        deadline=None if task.deadline_ms is None else time_text(task.deadline_ms),
        holder=UNSET if running is None else running.holder,
        lease_expires_at=UNSET if running is None else view.lease_text(running.deadline_ms),
        delayed_until=view.lease_text(task.due_ms) if status.state == DELAYED else UNSET,
        work_limit=UNSET if limit is None else limit.name,
        requirements=UNSET if task.needs is None else requirements.requirements_view(view, task.needs),
        outcome=succeeded if status.state == SUCCEEDED else UNSET,
        outcome_reason=status.reason if ended and status.reason else UNSET,
        last_error=UNSET if task.error is None else task.error,
        ended_at=UNSET if task.ended_at_ms is None else time_text(task.ended_at_ms),
        label=label_of(view, task) if current else UNSET,
        generation=(task.generation or 1) if current else UNSET,
        retry_of=UNSET if task.retry_of is UNSET else task_id_of(task.retry_of),
        retried_as=UNSET if task.retried_as is UNSET else task_id_of(task.retried_as),
        traceback=task.traceback if detailed else UNSET,
        input=Raw(task.payload) if detailed and task.state in TASK_FINAL_STATES and task.payload else UNSET,
        started_at=UNSET if last is None else time_text(last.since_ms),
        last_holder=UNSET if last is None else last.holder,
        ttl_ms=task.ttl_ms,
        use_run=task.use_run,
        partition=task.partition,
        per_partition=task.per_partition,
        postponed=task.postponed if status.state == DELAYED else UNSET,
        last_event=UNSET if task.last_event is UNSET else _event_view(task.last_event),
        origin_id=task.origin_id,
        retried_at=UNSET if task.retried_at_ms is UNSET else time_text(task.retried_at_ms),
        resent=task.resent,
        cause=cause_view(task.cause),
        steps=UNSET if history is None else history.last_record,
        parent_id=UNSET if task.parent_id is UNSET else task_id_of(task.parent_id),
        declined_by=list(task.declined_by) if task.declined_by and not ended else UNSET,
        hook_for=UNSET if task.hook_for is UNSET else task_id_of(task.hook_for),
        hook=_hook_view(view, task) if ended and status.state != SUCCEEDED else UNSET,
        ended_hook=UNSET if task.ended_hook is UNSET else _ended_hook_view(task.ended_hook),
        build=task.build,
        fork_of=UNSET if history is None else history.fork_of,
    )


def label_of(view: View, task: Message) -> str:
    """Name a hook's job after the task that has ended. Storing that name would let it outlast the task's erasure."""
    if task.hook_for is UNSET or view.feature_level < 9:
        return task.display_name
    ended = view.rows(MESSAGES).get(task.hook_for)
    return f"hook of {ended.display_name}" if ended is not None and runs.is_visible(view, ended) else task.display_name


def _ended_hook_view(hook: EndedHook) -> EndedHookView:
    return EndedHookView(hook.undoes, hook.succeeded, time_text(hook.at_ms))


def _hook_view(view: View, task: Message) -> HookView | UnsetType:
    if (hook := hooks.find(view, task)) is None:
        return UNSET
    until_ms = hook_holds.held_until_ms(view, task) if hook.state == hooks.DUE else None
    return HookView(
        queue=view.rows(QUEUES)[hook.mailbox_id].name,
        undo=hook.undoes,
        failed=hook.state == FAILED,
        task_id=task_id_of(hook.job_id) if hook.job_id else UNSET,
        held_until=UNSET if until_ms is None else view.lease_text(min(until_ms, hook.held_until_ms)),
    )


def task_link(task: Message) -> TaskLink:
    return TaskLink(task.task_id, task.key, task.display_name)


def _event_view(event: LastEvent) -> TaskEvent:
    return TaskEvent(cursor_of(event.position), event.type, event.scope_id, time_text(event.at_ms), Raw(event.data))
