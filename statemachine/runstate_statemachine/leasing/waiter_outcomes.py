"""How places in lines ended, for those who come back and ask: where what is waited for is handed out unasked.

A waiter of such a line (`line_kinds.declare(…, kept=True)`) leaves this short record, by which a read of the waiter
and a repeat of its request still learn what became of it. It is kept for KEPT_MS of lease time, longer than any
idempotency record; a space keeps ENDED_MAX of them, and the oldest go first. It goes with its run. Nothing is ever
decided by it.
"""

from __future__ import annotations

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table

RETENTION_MS = 3_600_000  # lease time
OUTCOMES_MAX = 100_000  # in one space

EXPIRED = "EXPIRED"  # its time was up, or it did not take what was set aside for it
CANCELLED = "CANCELLED"  # it was given up: by its owner, with its run, or because it could never be served


class WaiterOutcome(Record, frozen=True):
    """A place in a line that is no more.

    state: EXPIRED, CANCELLED, or the word of the kind for one that was served. result: id of what it got, "" for
    nothing. since_ms: wall time at which it joined. forget_at_ms: lease time.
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
    """Keep how a place ended; the only place where it is written, once a waiter."""
    rows = context.rows(OUTCOMES)
    assert ended.id not in rows, ended
    if rows.count(OLDEST, ended.space) >= OUTCOMES_MAX:
        oldest = rows.first(OLDEST, ended.space)
        assert oldest is not None
        rows.delete(oldest.id)
    return rows.put(ended)


def find(view: View, waiter_id: str) -> WaiterOutcome | None:
    """How the place of that id in the request's space ended, if that is still known."""
    ended = view.rows(OUTCOMES).get(waiter_id)
    return None if ended is None or ended.space != view.space else ended


def _purge(context: Context, ended: WaiterOutcome) -> None:
    context.rows(OUTCOMES).delete(ended.id)


OLDEST: Ordered[WaiterOutcome] = Ordered(group=lambda e: e.space, order=lambda e: (e.forget_at_ms, e.id), rising=True)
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
