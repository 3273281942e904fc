"""Enforce the backlog limit of a queue."""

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

SWEPT_MAX = 256  # messages of ended runs that one request may sweep to free capacity
SCAN_MAX = 1_000  # unsettled messages examined to find them; only for replaying logs below feature level 4
TEARDOWNS_MAX = 4  # ended runs in which a request looks for them
LEASED_MAX = 16  # and leased messages that it passes in each
NUMBER_MAX = 1 << 64  # greater than every message number

# Events that sweeping can emit.
SWEPT_EVENTS = (
    "message.cancelled",
    "message.expired",
    "task.cancelled",
    "task.expired",
    *TASK_END_GROUP_EVENTS,
)


def require_capacity_in_run(context: Context, queue: Queue, run: Run, priority: int) -> None:
    """Call `require_capacity`, then check that the run, which was active, still is.

    Cancelling tasks to free capacity can finalize a group and so end the run. This raises SCOPE_CANCELLED or
    DEADLINE_EXCEEDED.
    """
    require_capacity(context, queue, priority)
    if queue.settings.backlog_limit is not None:
        runs.require_active(context, run.id)


def require_capacity(context: Context, queue: Queue, priority: int) -> None:
    """Check that the queue accepts one more message, sweeping pending messages of ended runs if necessary.

    Raises VALIDATION_FAILED or BACKLOG_FULL.
    """
    if priority and queue.mode == INBOX:
        raise ApiError(VALIDATION_FAILED, "priority: must be 0 in an INBOX queue, which delivers in strict FIFO order")
    limit = queue.settings.backlog_limit
    if limit is None:
        return
    above = context.rows(MESSAGES).count(UNSETTLED_IN_QUEUE, queue.id) - limit + 1
    if 0 < above <= context.step_size(SWEPT_MAX):
        if context.feature_level >= 4:
            found = _pending_in_teardowns(context, queue, above)
        else:
            found = _pending_in_ended_runs(context, queue)
        for message in list(islice(found, above)):
            lifecycle.catch_up(context, message)
            above -= 1
    if above > 0:
        raise ApiError(
            BACKLOG_FULL,
            f"queue {queue.name!r} has reached its backlogLimit of {limit} unsettled messages and jobs; "
            "retry later or raise the limit",
            backlogLimit=limit,
        )


def _pending_in_teardowns(view: View, queue: Queue, wanted: int) -> Iterator[Message]:
    """Yield pending messages of the runs that are torn down next. Any others hold their room until the sweep."""
    teardowns = islice(view.rows(runs.TEARDOWNS).ordered(runs.ENDED_IN_SPACE, view.space), TEARDOWNS_MAX)
    for scope_id in sorted({teardown.path[-1] for teardown in teardowns}):
        unsettled = view.rows(MESSAGES).ordered(UNSETTLED_IN_QUEUE, queue.id, after=(scope_id, 0))
        for message in islice(unsettled, wanted + LEASED_MAX):
            if message.scope_id != scope_id:
                break
            view.examine()
            if message.state != LEASED:
                yield message


def _pending_in_ended_runs(view: View, queue: Queue) -> Iterator[Message]:
    """Yield pending messages of ended runs. They count against the backlog limit until they are swept."""
    rows, after, ended = view.rows(MESSAGES), ("", 0), ""
    for _ in range(SCAN_MAX):
        message = next(rows.ordered(UNSETTLED_IN_QUEUE, queue.id, after=after), None)
        if message is None:
            return
        after = message.scope_id, message.number
        if message.scope_id != ended and cancellation_reason(view, message) is None:
            after = message.scope_id, NUMBER_MAX
            continue
        ended = message.scope_id
        if message.state != LEASED:
            yield message
