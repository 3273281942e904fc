"""Idempotent task submission, shared by the task and group handlers.

A key identifies one task in its run. Submitting an existing key returns that task in any state, and skips the checks
that apply only to new tasks. A task with a TTL gives up its key to the first submission after that time. The new task
has its own ID, and its lease generations continue from those of the key.
"""

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.queues import backlog, lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, TASK_END_GROUP_EVENTS
from runstate_statemachine.primitives.queues.operations import requirements
from runstate_statemachine.primitives.queues.operations.requirements import LATER_FIELDS, Requirements
from runstate_statemachine.primitives.queues.records import BY_KEY, BY_SUBMISSION, FAILED, Message, message_id_of
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.primitives.queues.state import INBOX, KeyedBy, Queue
from runstate_statemachine.primitives.tasks import labels, options
from runstate_statemachine.primitives.tasks.options import TaskOptions, Traceparent, Tracestate
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import Run
from runstate_statemachine.schema.errors import CONFLICT, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import (
    NULL,
    DelayMs,
    DelaySeconds,
    Id,
    Key,
    Name,
    Payload,
    Priority,
    Time,
    TtlMs,
    time_ms,
)

_FIELD_LEVELS = {
    **options.LEVELS,
    "delay_ms": 2,
    "keep_position": 3,
    "submission_id": 3,
    "retried_at": 4,
    "origin_id": 4,
    "parent_id": 6,
    "keyed_by": 9,
    "is_row": 9,
}

_KEY_REMEDIES = {
    "CALLER": "compute each job's key; pass their `key` function",
    "SEND": "make each send a new job; define it with `agent`, and without `ttl`",
    "INPUT": "give equal inputs one job; define it with `queue`, or pass their `ttl`",
}

ENDED_EVENTS = (  # events that a request can emit when it ends a task
    "task.cancelled",
    "task.expired",
    "task.failed",
    "task.lapsed",
    "grant.released",
    "grant.lapsed",
    "permit.waiter-signaled",
    *TASK_END_GROUP_EVENTS,
)


class NewTask(TaskOptions, frozen=True):
    """A task to submit. `input` defaults to null, and `requirements` to those of the queue.

    With `useRun`, the task's admission names its run for the handler to work in, and its resources count for that run.
    A handler passes the `retriedAt` of its own task on. It passes that task's ID as `parentId`, which is ignored
    if no such task exists. An import passes `originId`. With `unstreamed`, streams show only the
    questions of the task and of those below it. `POST /tasks` describes the other fields.

    With `keyedBy`, which says where `taskKey` comes from, the queue's `jobOptions` apply to the task.
    """

    task_key: Key
    input: Payload | UnsetType = UNSET
    deadline: Time | None = None
    requirements: Requirements | None = None
    work_limit: Name | None = None
    priority: Priority = 0
    delay_seconds: DelaySeconds = 0
    delay_ms: DelayMs | None = None
    keep_position: bool = False
    retried_at: Time | None = None
    origin_id: Id | None = None
    traceparent: Traceparent | None = None
    tracestate: Tracestate | None = None
    parent_id: Id | None = None
    unstreamed: bool = False
    keyed_by: KeyedBy | None = None


class NewRunTask(NewTask, frozen=True, kw_only=True):
    """A task to submit, with the fields of `POST /tasks`. `subscriberId` also subscribes to the task.

    `ttlMs` is how long the key refers to the task after it has ended. It also applies to an existing task with a longer
    TTL or none. With it, send a random `submissionId`, so that a retry of the request cannot run the task again.

    `inputHash` is any hash of the input. If the key's task has another one, the submission is a conflict.

    `isRow` marks a row of a batch. It takes no TTL from its queue, and its input can be its key even in an agent.
    """

    subscriber_id: Key | None = None
    ttl_ms: TtlMs | None = None
    submission_id: Id | None = None
    input_hash: Id | None = None
    is_row: bool = False


JSON_NAMES = dict(zip(NewRunTask.__struct_fields__, NewRunTask.__struct_encode_fields__, strict=True))


def later_fields(new: type[NewTask], *, bulk: bool = False) -> dict[str, int]:
    """Return the `later_fields` of an operation that takes one such task or, with `bulk`, a list named `tasks`."""
    own = {name: level for name, level in _FIELD_LEVELS.items() if name in new.__struct_fields__}
    if bulk:  # the `since` of these operations already covers the fields of level 2
        return {f"tasks.{JSON_NAMES[name]}": level for name, level in own.items() if level > 2}
    return LATER_FIELDS | own


def with_job_options[T: NewTask](queue: Queue, new: T) -> T:
    """Return a task with its queue's options, if its producer asks for them. Raises CONFLICT if they cannot apply."""
    stored = queue.job_options
    if new.keyed_by is None or stored is UNSET:
        return new
    problem = None
    is_row = isinstance(new, NewRunTask) and new.is_row
    if new.keyed_by not in (stored.keyed_by, "CALLER") and (stored.keyed_by == "CALLER" or not is_row):
        problem = _KEY_REMEDIES[stored.keyed_by]
    elif stored.partitioned and new.partition is None:
        problem = "put each job in a partition; pass their `partition` function"
    if problem is not None:
        text = f"this producer defines queue {queue.name!r} differently from its workers, which {problem}"
        raise ApiError(CONFLICT, text, reason="options_differ")
    if isinstance(new, NewRunTask) and new.ttl_ms is None and not is_row:
        new = replace(new, ttl_ms=stored.ttl_ms)
    return replace(new, per_partition=new.per_partition or stored.per_partition)


def check_options(queue: Queue, new: NewTask) -> None:
    """Raise VALIDATION_FAILED if one of the task's options cannot apply."""
    if new.tracestate is not None and new.traceparent is None:
        raise ApiError(VALIDATION_FAILED, "tracestate: requires traceparent")
    if new.partition is None:
        if new.per_partition is not None:
            raise ApiError(VALIDATION_FAILED, "perPartition: requires partition")
    elif queue.mode == INBOX:
        raise ApiError(
            VALIDATION_FAILED,
            f"partition: queue {queue.name!r} is an INBOX, which has no partitions; use a WORK queue and a limit of 1",
        )


def find_existing(
    context: Context, run: Run, queue: Queue, key: str, ttl_ms: int | None = None, submission_id: str | None = None
) -> Message | None:
    """Return the run's task with this key, and extend its retention. Raises CONFLICT if it is in another queue.

    Returns None if the task's TTL has passed, or the caller's shorter one. A task that `submission_id` created is
    always returned, even if a later one has taken its key.
    """
    rows = context.rows(MESSAGES)
    found = rows.find(BY_SUBMISSION, (run.id, key, submission_id)) or rows.find(BY_KEY, (run.id, key))
    if found is None:
        return None
    if found.mailbox_id == queue.id and ttl_ms is not None:
        found = _shorten_ttl(context, found, ttl_ms)
    if has_expired(context, found) and found.submission_id != submission_id:
        return None
    if found.mailbox_id != queue.id:
        text = f"taskKey {key!r} is already used in this run by a job in another queue; use a different key"
        raise ApiError(CONFLICT, text, taskId=found.task_id)
    lifecycle.extend_retention(context, found)
    return found


def check_same_input(task: Message, new: NewRunTask) -> None:
    """Raise CONFLICT if a submission names the key of a task that has another input."""
    if new.input_hash is not None and task.input_hash not in (UNSET, new.input_hash):
        raise ApiError(
            CONFLICT,
            f"key {task.key!r} already names job {task.task_id} in this run, which has another input; give each "
            "request its own key",
            reason="input_differs",
            taskId=task.task_id,
        )


def has_expired(view: View, task: Message) -> bool:
    """Return whether the task has ended, and its TTL has passed since."""
    ttl_ms = task.ttl_ms
    return ttl_ms is not UNSET and task.ended_at_ms is not None and task.ended_at_ms + ttl_ms <= view.wall_now_ms


def release_key(context: Context, run: Run, key: str) -> int:
    """Take the key from the expired task that may have it. Return the key's highest lease generation so far."""
    old = context.rows(MESSAGES).find(BY_KEY, (run.id, key))
    if old is None:
        return run.generation_floor
    assert has_expired(context, old), old
    context.rows(MESSAGES).put(replace(old, key_released=True))
    return max(run.generation_floor, old.last_lease_generation)


def predates_undo(view: View, task: Message, parent_id: str | None) -> bool:
    """Return whether a sender had sent this task before a hook undid its steps, which may include the task's work."""
    if view.feature_level < 8 or parent_id is None or task.key_released:
        return False
    parent = _find_parent(view, parent_id)
    return parent is not None and parent.family_id == task.parent_id and has_restarted_since(view, parent, task)


def has_restarted_since(view: View, parent: Message, child: Message) -> bool:
    """Return whether the newest generation of a task has started over after its child had ended."""
    history = histories.find(view, parent.history_id)
    return history is not None and child.ended_at_ms is not None and child.ended_at_ms < (history.restarted_at_ms or 0)


def release_early(context: Context, task: Message) -> None:
    """Take the key from a task that has ended, although its TTL has not passed."""
    runs.raise_generation_floor(context, task.scope_id, task.last_lease_generation)
    context.rows(MESSAGES).put(replace(task, key_released=True))


def _shorten_ttl(context: Context, task: Message, ttl_ms: int) -> Message:
    """Apply a caller's TTL to an existing task, so that adding `ttl=` to a program also expires its old results."""
    if task.ttl_ms is not UNSET and task.ttl_ms <= ttl_ms:
        return task
    task = replace(task, ttl_ms=ttl_ms)
    if task.ended_at_ms is not None and task.state != FAILED:
        ended_at_ms = max(task.ended_at_ms, context.wall_now_ms - ttl_ms)  # an earlier caller may still read it
        task = replace(task, forget_at_ms=lifecycle.after_ttl_ms(context, ended_at_ms, ttl_ms))
    context.unmetered_changes += 1
    return context.rows(MESSAGES).put(task)


def submit(context: Context, run: Run, queue: Queue, new: NewTask, submission_id: str | None = None) -> Message:
    """Create a task in an active run, after `find_existing` has returned None.

    Raises CONFLICT, NOT_FOUND, VALIDATION_FAILED, BACKLOG_FULL, RESOURCE_EXHAUSTED, SCOPE_CANCELLED or
    DEADLINE_EXCEEDED.
    """
    new = with_job_options(queue, new)
    check_options(queue, new)
    required = None if new.requirements is None else requirements.resolve(context, new.requirements)
    limit_id = "" if new.work_limit is None else work_limits.find_nearest(context, run, new.work_limit).id
    backlog.require_capacity_in_run(context, queue, run, new.priority)
    payload = bytes(NULL if new.input is UNSET else new.input)
    label = labels.choose(new.label, payload) if context.feature_level >= 2 else UNSET
    lease_floor = 0
    if context.feature_level >= 3:
        lease_floor = release_key(context, run, new.task_key)
    parent = None if new.parent_id is None else _find_parent(context, new.parent_id)
    inherited = UNSET if parent is None else parent.unstreamed
    task = lifecycle.build(
        context,
        queue,
        run,
        task=True,
        key=new.task_key,
        payload=payload,
        priority=new.priority,
        delay_ms=new.delay_seconds * 1000 if new.delay_ms is None else new.delay_ms,
        deadline_ms=None if new.deadline is None else time_ms(new.deadline),
        wanted=required,
        limit_id=limit_id,
        label_derived=(new.label is None and label is not UNSET and context.feature_level >= 4) or UNSET,
        lease_floor=lease_floor or UNSET,
        submission_id=submission_id or UNSET,
        retried_at_ms=UNSET if new.retried_at is None else time_ms(new.retried_at),
        origin_id=new.origin_id or UNSET,
        parent_id=UNSET if parent is None else parent.family_id,
        **options.given(new) | {"label": label, "unstreamed": new.unstreamed or inherited},
    )
    task = lifecycle.add(context, replace(task, ready_ms=context.lease_now_ms) if new.keep_position else task)
    dispatch.check_bucket_limit(context, queue, task.path[0])
    return task


def _find_parent(view: View, task_id: str) -> Message | None:
    view.examine()
    task = view.rows(MESSAGES).get(message_id_of(task_id))
    return task if task is not None and task.task and task.space == view.space else None
