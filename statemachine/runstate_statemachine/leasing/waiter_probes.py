"""Find all dead waiters of a claim or pool at once, instead of waiting for each one's turn to time out.

A signalled waiter that lets half of its time pass starts a probe of its wait queue. Every other waiter then has the
same time to be confirmed by the node that serves its client, and is not signalled until it is. An unconfirmed waiter
becomes ABSENT and is skipped. It keeps its position and its timeout, so a client that reconnects continues ahead of all
later arrivals. Nothing is written while waiters take their turns promptly.

A hold that is not fetched starts a probe for each of its resources. Of a quota's waiters, only holds are probed.
"""

from itertools import islice

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.wait_queue import ABSENT, KINDS, SIGNALED, UNSIGNALLED, WAITERS, WAITING, Waiter
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Table

PROBED_AT_ONCE = 256  # waiters per queue and log entry

event_types(
    waiter_absent="the client of a waiter is not connected; the waiter keeps its position but is skipped",
    waiter_returned="the client of an absent waiter reconnected and waits at its original position",
)


class Probe(Record, frozen=True):
    """A running probe of one wait queue. It deletes itself, so no run or space has to clean it up.

    Attributes:
        timeout_ms: How long each waiter has to be confirmed.
        after: The sequence number of the last waiter probed, or None once all have been.
        due_ms: The lease time of the next step.
    """

    kind: str
    line: str
    timeout_ms: int
    after: int | None
    due_ms: int


def check(context: Context, waiter: Waiter) -> None:
    """Handle a waiter's `check_at_ms`: start a probe if it is signalled, else mark it absent."""
    assert waiter.check_at_ms is not UNSET, waiter
    if waiter.state == SIGNALED:
        context.rows(WAITERS).put(replace(waiter, check_at_ms=UNSET))
        if wait_queue.is_waiting(context, waiter):
            start(context, waiter.kind, waiter.line, waiter.due_ms - waiter.check_at_ms)
    elif not wait_queue.is_waiting(context, waiter):
        wait_queue.leave(context, waiter)
    else:
        was_next = wait_queue.blocks_next(context, waiter)
        context.rows(WAITERS).put(replace(waiter, state=ABSENT, check_at_ms=UNSET))
        wait_queue.emit(context, "waiter.absent", waiter)
        if was_next:
            KINDS[waiter.kind].moved(context, waiter.line)


def start(context: Context, kind: str, queue_id: str, timeout_ms: int) -> None:
    """Start a probe of a wait queue, unless one is running."""
    if (kind, queue_id) not in context.rows(PROBES):
        _advance(context, Probe(kind, queue_id, timeout_ms, 0, context.lease_now_ms))


def needs_confirmation(view: View, waiter_id: str) -> bool:
    """Return whether the waiter must be confirmed before it can be signalled."""
    waiter = wait_queue.find(view, waiter_id)
    return waiter is not None and wait_queue.unconfirmed(waiter)


def confirm(context: Context, waiter_id: str) -> None:
    """Record that the waiter's client is connected, if that is in doubt. This may signal the waiter."""
    if not needs_confirmation(context, waiter_id):
        return
    waiter = context.rows(WAITERS)[waiter_id]
    context.rows(WAITERS).put(replace(waiter, state=WAITING, check_at_ms=UNSET))
    context.unmetered_changes += 1
    if waiter.state == ABSENT:
        wait_queue.emit(context, "waiter.returned", waiter)
    KINDS[waiter.kind].moved(context, waiter.line)


def _advance(context: Context, probe: Probe) -> None:
    """Probe the next waiters. Changing a waiter's record wakes its request at whichever node holds it."""
    probes, waiters, queue = context.rows(PROBES), context.rows(WAITERS), (probe.kind, probe.line)
    if probe.after is None:
        probes.delete(queue)
        return
    deadline_ms = context.lease_now_ms + probe.timeout_ms
    found = list(islice(waiters.ordered(UNSIGNALLED, queue, after=probe.after), PROBED_AT_ONCE))
    for waiter in found:
        if KINDS[probe.kind].signals or waiter.hold_id is not UNSET:
            waiters.put(replace(waiter, check_at_ms=deadline_ms))
    if len(found) == PROBED_AT_ONCE:
        probes.put(replace(probe, after=found[-1].place, due_ms=context.lease_now_ms + 1))
    else:
        # The record stays until the deadline, so that a pool's other signalled waiters start no second probe.
        probes.put(replace(probe, after=None, due_ms=deadline_ms))


PROBES = Table(
    "line_probes",
    Probe,
    key=lambda p: (p.kind, p.line),
    due=(Due("lines.probe", "lease", at=lambda p: p.due_ms, run=_advance),),
)
