"""Keep apart the messages that may be killing their workers.

When a worker dies, all its leases expire, and the cluster cannot tell which message was the cause. If they were always
redelivered together, all would run out of attempts. A message whose lease expires late in its attempts therefore
becomes a *suspect*, until a worker nacks it or it is requeued. A worker gets one suspect at a time, across all queues
of the space.
"""

from typing import TypeAlias

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.queues.records import SUSPECTS_HELD_BY, Message
from runstate_statemachine.store.tables import Rows

FIRST_ISOLATED_ATTEMPT = 3  # not 2, so that the jobs of a worker that crashed once still run in parallel
# Lease time after which a running suspect no longer holds back the next. Its handler may be waiting for that one.
ISOLATION_MS = 5 * 60_000

Worker: TypeAlias = tuple[str, str]  # holder and session


def is_suspect(message: Message, max_attempts: int) -> bool:
    """Return whether a message whose lease has just expired becomes a suspect."""
    return message.attempt + 1 >= min(FIRST_ISOLATED_ATTEMPT, max_attempts)


def blocking(view: View, rows: Rows[Message], worker: Worker) -> Message | None:
    """Return the suspect that keeps a worker from getting another, or None."""
    newest = next(rows.backwards(SUSPECTS_HELD_BY, (view.space, *worker)), None)
    return newest if newest is not None and isolation_left_ms(view, newest) > 0 else None


def isolation_left_ms(view: View, suspect: Message) -> int:
    """Return for how long a leased suspect still holds back others."""
    assert suspect.lease is not None
    return suspect.lease.acquired_at_ms + ISOLATION_MS - view.lease_now_ms
