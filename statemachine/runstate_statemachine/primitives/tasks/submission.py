"""Submitting a task: once for each key of a run, whoever asks and however often. What becomes of it is in `messages`.

A key that the run has already is that task, whatever became of it: it is joined, and nothing is checked that would only
matter for a new one. The calls of the API are in `task_calls`, those of groups in `group_calls`.
"""

from __future__ import annotations

from runstate_statemachine.core.context import Context
from runstate_statemachine.primitives.queues import backlog, dispatch, lifecycle, requirements
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, TASK_END_GROUP_EVENTS
from runstate_statemachine.primitives.queues.records import BY_KEY, Message
from runstate_statemachine.primitives.queues.requirements import Requirements
from runstate_statemachine.primitives.queues.state import Queue
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs.state import Run
from runstate_statemachine.schema.errors import CONFLICT, ApiError

ENDED_EVENTS = (  # of what may come with the end of a task by its caller's will
    "task.cancelled",
    "task.expired",
    "task.failed",
    "task.lapsed",
    "grant.released",
    "grant.lapsed",
    "permit.waiter-signaled",
    *TASK_END_GROUP_EVENTS,
)


def find_existing(context: Context, scope: Run, mailbox: Queue, key: str) -> Message | None:
    """The task that the run has of that key. Raises CONFLICT for one in another mailbox."""
    found = context.rows(MESSAGES).find(BY_KEY, (scope.id, key))
    if found is None:
        return None
    if found.mailbox_id != mailbox.id:
        raise ApiError(CONFLICT, f"taskKey {key!r} is a task of another mailbox in this run", taskId=found.task_id)
    lifecycle.extend_retention(context, found)
    return found


def submit(
    context: Context,
    scope: Run,
    mailbox: Queue,
    key: str,
    payload: bytes,
    *,
    deadline_ms: int | None = None,
    wanted: Requirements | None = None,
    work_limit: str | None = None,
    priority: int = 0,
    delay_seconds: int = 0,
) -> Message:
    """A task of an active run that has none of that key. wanted: None for what the mailbox says.

    Raises NOT_FOUND, VALIDATION_FAILED, BACKLOG_FULL or RESOURCE_EXHAUSTED, and as `make_room`.
    """
    needs = None if wanted is None else requirements.resolve(context, wanted)
    limit_id = "" if work_limit is None else work_limits.find_nearest(context, scope, work_limit).id
    backlog.require_capacity_in_run(context, mailbox, scope, priority)
    task = lifecycle.add(
        context,
        mailbox,
        scope,
        task=True,
        key=key,
        payload=payload,
        priority=priority,
        delay_seconds=delay_seconds,
        deadline_ms=deadline_ms,
        wanted=needs,
        limit_id=limit_id,
    )
    dispatch.check_bucket_limit(context, mailbox, task.path[0])
    return task
