"""Outcomes of finished waiters, for clients that ask about a wait after it has ended.

A waiter of a kind declared with `kept=True` leaves this small record, so that a query or a retry can report how the
wait ended. No decision depends on it. It is retained for RETENTION_MS of lease time, which outlasts an idempotency
record, or until its run is purged. A space retains the newest OUTCOMES_MAX records.
"""

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table

RETENTION_MS = 3_600_000  # lease time
OUTCOMES_MAX = 100_000  # per space

EXPIRED = "EXPIRED"  # the wait timed out, or the waiter did not take its reservation
CANCELLED = "CANCELLED"  # the client left, the run ended, or the request could never be satisfied


class WaiterOutcome(Record, frozen=True):
    """How a wait ended.

    Attributes:
        state: EXPIRED, CANCELLED, or the primitive's name for success.
        result: The ID of what the waiter received, or "".
        since_ms: The wall time at which the waiter joined.
        forget_at_ms: The lease time at which this record is purged.
    """

    id: str
    space: str
    kind: str
    line: str
    scope_id: str
    holder: str
    units: int
    state: str
    result: str
    since_ms: int
    forget_at_ms: int


def note(context: Context, ended: WaiterOutcome) -> WaiterOutcome:
    """Store a waiter's outcome, exactly once, and evict the space's oldest outcome if necessary."""
    rows = context.rows(OUTCOMES)
    assert ended.id not in rows, ended
    if rows.count(OLDEST, ended.space) >= OUTCOMES_MAX:
        oldest = rows.first(OLDEST, ended.space)
        assert oldest is not None
        rows.delete(oldest.id)
    return rows.put(ended)


def find(view: View, waiter_id: str) -> WaiterOutcome | None:
    """Return the outcome of a waiter in the request's space, if it is still retained."""
    ended = view.rows(OUTCOMES).get(waiter_id)
    return None if ended is None or not runs.is_visible(view, ended) else ended


def _purge(context: Context, ended: WaiterOutcome) -> None:
    context.rows(OUTCOMES).delete(ended.id)


OLDEST: Ordered[WaiterOutcome] = Ordered(group=lambda e: e.space, order=lambda e: (e.forget_at_ms, e.id))
IN_RUN: Ordered[WaiterOutcome] = Ordered(group=lambda e: e.scope_id, order=lambda e: e.id)

OUTCOMES = Table(
    "ended_waiters",
    WaiterOutcome,
    key=lambda e: e.id,
    space=lambda e: e.space,
    weight=lambda e: 384 + len(e.line),
    indexes=(OLDEST, IN_RUN),
    due=(Due("endings.forget", "lease", at=lambda e: e.forget_at_ms, run=_purge),),
)

cleanup_hooks.register_run("endings", remove=cleanup_hooks.delete_step(OUTCOMES, IN_RUN))
