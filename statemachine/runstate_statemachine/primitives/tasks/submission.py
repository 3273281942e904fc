"""Submitting a task: once for each key of a run, whoever asks and however often. What becomes of it is in `messages`.

A key that the run has already is that task, whatever became of it: it is joined, and nothing is checked that would only
matter for a new one. The calls of the API are in `task_calls`, those of groups in `group_calls`.
"""

from __future__ import annotations

from statemachine import arrivals, backlog, messages, requirements, selection, work_limits
from statemachine.context import Context
from statemachine.errors import CONFLICT, Refused
from statemachine.mailboxes import Mailbox
from statemachine.message_records import (
    BY_KEY,
    Message,
)
from statemachine.messages import MESSAGES, TOLD_OF_END
from statemachine.requirements import Requirements
from statemachine.scopes import Scope

ENDED_EVENTS = (  # of what may come with the end of a task by its caller's will
    "task.cancelled",
    "task.expired",
    "task.failed",
    "task.lapsed",
    "grant.released",
    "grant.lapsed",
    "permit.waiter-signaled",
    *TOLD_OF_END,
)


def joined(context: Context, scope: Scope, mailbox: Mailbox, key: str) -> Message | None:
    """The task that the run has of that key. Raises CONFLICT for one in another mailbox."""
    found = context.rows(MESSAGES).find(BY_KEY, (scope.id, key))
    if found is None:
        return None
    if found.mailbox_id != mailbox.id:
        raise Refused(CONFLICT, f"taskKey {key!r} is a task of another mailbox in this run", taskId=found.task_id)
    messages.note_use(context, found)
    return found


def submit(
    context: Context,
    scope: Scope,
    mailbox: Mailbox,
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
    limit_id = "" if work_limit is None else work_limits.upward(context, scope, work_limit).id
    backlog.make_room(context, mailbox, scope, priority)
    task = arrivals.add(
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
    selection.require_shelf(context, mailbox, task.path[0])
    return task
