"""Enforce the backlog limit of a queue."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, TOLD_OF_END
from runstate_statemachine.primitives.queues.records import LEASED, UNSETTLED_IN_MAILBOX, Message, pending_reason
from runstate_statemachine.primitives.queues.state import INBOX, Mailbox
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import Scope
from runstate_statemachine.schema.errors import BACKLOG_FULL, VALIDATION_FAILED, Refused

SWEPT_MAX = 256  # of ended runs, that one arrival sweeps to have room
LOOKED_AT_MAX = 1_000  # unsettled messages that it looks at for that
NUMBER_MAX = 1 << 64  # above every number

SWEPT_EVENTS = (
    "message.cancelled",
    "message.expired",
    "task.cancelled",
    "task.expired",
    *TOLD_OF_END,
)  # of what is swept so


def make_room(context: Context, mailbox: Mailbox, scope: Scope, priority: int) -> None:
    """As `require_room`, for something new in an active run. What ends for that may decide a group, and so end the run.

    Raises SCOPE_CANCELLED or DEADLINE_EXCEEDED then.
    """
    require_room(context, mailbox, priority)
    runs.require_active(context, scope.id)


def require_room(context: Context, mailbox: Mailbox, priority: int) -> None:
    """Whether another message or task fits. Raises VALIDATION_FAILED or BACKLOG_FULL."""
    if priority and mailbox.mode == INBOX:
        raise Refused(VALIDATION_FAILED, "priority: must be 0 in an INBOX, which is strictly in order")
    limit = mailbox.settings.backlog_limit
    if limit is None:
        return
    above = context.rows(MESSAGES).count(UNSETTLED_IN_MAILBOX, mailbox.id) - limit + 1
    if 0 < above <= SWEPT_MAX:
        for message in list(islice(_gone(context, mailbox), above)):
            lifecycle.catch_up(context, message)
            above -= 1
    if above > 0:
        raise Refused(
            BACKLOG_FULL,
            f"the mailbox {mailbox.name!r} has its backlogLimit of {limit} unsettled messages and tasks",
            backlogLimit=limit,
        )


def _gone(view: View, mailbox: Mailbox) -> Iterator[Message]:
    """What is pending in runs that have ended: it has ended as well, and counts until the sweep comes by."""
    rows, after, ended = view.rows(MESSAGES), ("", 0), ""
    for _ in range(LOOKED_AT_MAX):
        message = next(rows.ordered(UNSETTLED_IN_MAILBOX, mailbox.id, after=after), None)
        if message is None:
            return
        after = message.scope_id, message.number
        if message.scope_id != ended and pending_reason(view, message) is None:
            after = message.scope_id, NUMBER_MAX
            continue
        ended = message.scope_id
        if message.state != LEASED:
            yield message
