"""Enforce the backlog limit of a queue."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, TASK_END_GROUP_EVENTS
from runstate_statemachine.primitives.queues.records import LEASED, UNSETTLED_IN_QUEUE, Message, cancellation_reason
from runstate_statemachine.primitives.queues.state import INBOX, Queue
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import Run
from runstate_statemachine.schema.errors import BACKLOG_FULL, VALIDATION_FAILED, ApiError

SWEPT_MAX = 256  # of ended runs, that one arrival sweeps to have room
SCAN_MAX = 1_000  # unsettled messages that it looks at for that
NUMBER_MAX = 1 << 64  # above every number

SWEPT_EVENTS = (
    "message.cancelled",
    "message.expired",
    "task.cancelled",
    "task.expired",
    *TASK_END_GROUP_EVENTS,
)  # of what is swept so


def require_capacity_in_run(context: Context, mailbox: Queue, scope: Run, priority: int) -> None:
    """As `require_room`, for something new in an active run. What ends for that may decide a group, and so end the run.

    Raises SCOPE_CANCELLED or DEADLINE_EXCEEDED then.
    """
    require_capacity(context, mailbox, priority)
    runs.require_active(context, scope.id)


def require_capacity(context: Context, mailbox: Queue, priority: int) -> None:
    """Whether another message or task fits. Raises VALIDATION_FAILED or BACKLOG_FULL."""
    if priority and mailbox.mode == INBOX:
        raise ApiError(VALIDATION_FAILED, "priority: must be 0 in an INBOX, which is strictly in order")
    limit = mailbox.settings.backlog_limit
    if limit is None:
        return
    above = context.rows(MESSAGES).count(UNSETTLED_IN_QUEUE, mailbox.id) - limit + 1
    if 0 < above <= SWEPT_MAX:
        for message in list(islice(_pending_in_ended_runs(context, mailbox), above)):
            lifecycle.catch_up(context, message)
            above -= 1
    if above > 0:
        raise ApiError(
            BACKLOG_FULL,
            f"the mailbox {mailbox.name!r} has its backlogLimit of {limit} unsettled messages and tasks",
            backlogLimit=limit,
        )


def _pending_in_ended_runs(view: View, mailbox: Queue) -> Iterator[Message]:
    """What is pending in runs that have ended: it has ended as well, and counts until the sweep comes by."""
    rows, after, ended = view.rows(MESSAGES), ("", 0), ""
    for _ in range(SCAN_MAX):
        message = next(rows.ordered(UNSETTLED_IN_QUEUE, mailbox.id, after=after), None)
        if message is None:
            return
        after = message.scope_id, message.number
        if message.scope_id != ended and cancellation_reason(view, message) is None:
            after = message.scope_id, NUMBER_MAX
            continue
        ended = message.scope_id
        if message.state != LEASED:
            yield message
