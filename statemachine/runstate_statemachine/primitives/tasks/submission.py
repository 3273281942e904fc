"""Idempotent task submission, shared by the task and group handlers.

A key identifies one task in its run. Submitting an existing key returns that task in any state, and skips the checks
that apply only to new tasks.
"""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.queues import backlog, dispatch, lifecycle, requirements
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, TASK_END_GROUP_EVENTS
from runstate_statemachine.primitives.queues.records import BY_KEY, Message
from runstate_statemachine.primitives.queues.requirements import LATER_FIELDS, Requirements
from runstate_statemachine.primitives.queues.state import Queue
from runstate_statemachine.primitives.tasks import labels
from runstate_statemachine.primitives.tasks.labels import Label
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs.state import Run
from runstate_statemachine.schema.errors import CONFLICT, ApiError
from runstate_statemachine.schema.types import (
    NULL,
    DelayMs,
    DelaySeconds,
    Key,
    Name,
    Payload,
    Priority,
    Request,
    Time,
    time_ms,
)

LATER_SUBMIT_FIELDS = {**LATER_FIELDS, "label": 2, "delay_ms": 2}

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


class NewTask(Request, frozen=True, kw_only=True):
    """A task to submit. `input` defaults to null, and `requirements` to those of the queue."""

    task_key: Key
    input: Payload | UnsetType = UNSET
    deadline: Time | None = None
    requirements: Requirements | None = None
    work_limit: Name | None = None
    priority: Priority = 0
    delay_seconds: DelaySeconds = 0
    delay_ms: DelayMs | None = None
    label: Label | None = None


def find_existing(context: Context, run: Run, queue: Queue, key: str) -> Message | None:
    """Return the run's task with this key, and extend its retention. Raises CONFLICT if it is in another queue."""
    found = context.rows(MESSAGES).find(BY_KEY, (run.id, key))
    if found is None:
        return None
    if found.mailbox_id != queue.id:
        text = f"taskKey {key!r} is already used in this run by a task in another queue; use a different key"
        raise ApiError(CONFLICT, text, taskId=found.task_id)
    lifecycle.extend_retention(context, found)
    return found


def submit(context: Context, run: Run, queue: Queue, new: NewTask) -> Message:
    """Create a task in an active run that does not have its key yet.

    Raises NOT_FOUND, VALIDATION_FAILED, BACKLOG_FULL, RESOURCE_EXHAUSTED, SCOPE_CANCELLED or DEADLINE_EXCEEDED.
    """
    required = None if new.requirements is None else requirements.resolve(context, new.requirements)
    limit_id = "" if new.work_limit is None else work_limits.find_nearest(context, run, new.work_limit).id
    backlog.require_capacity_in_run(context, queue, run, new.priority)
    payload = bytes(NULL if new.input is UNSET else new.input)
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
        label=labels.choose(new.label, payload) if context.feature_level >= 2 else UNSET,
    )
    lifecycle.add(context, task)
    dispatch.check_bucket_limit(context, queue, task.path[0])
    return task
