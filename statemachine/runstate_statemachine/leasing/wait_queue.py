"""Lines: who waits for a thing, first come, first served.

A line belongs to one thing of one primitive (a claim's key, a quota, a pool). A waiter joins at the end and keeps its
place until it is served, leaves, runs out of time, or its run ends. When its turn has come it may be signalled: what it
waits for is set aside for it for a short time, and passes on to the next one if it does not take it.

Nobody is overtaken: places only rise, and whoever hands something out asks `call_up` for the one whose turn it is.
While nothing changes, nothing is written. A waiter whose time is up, or whose run has ended, no longer stands in the
line, whether or not the sweep came by. What a waiter is owed when its turn comes is the primitive's to know.

A kind whose lines are `kept` answers for its waiters after they ended: whoever leaves one leaves a record in `endings`,
and the answer to its request is kept like any other. In the other lines a waiter is gone without a trace, and so is
everywhere one whose request stays open until it has what it waits for, for nobody comes back to ask.

What the lines of each primitive do by themselves. The rules of all lines are in `lines`.

Those who wait in a run that ends, or that is forgotten, leave their lines in bounded steps.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import groupby, islice
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.leasing import waiter_outcomes
from runstate_statemachine.leasing.waiter_outcomes import CANCELLED, EXPIRED, RETENTION_MS, WaiterOutcome
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.log_entry import Idempotency
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import AgentLeases, Due, Ordered, Sum, Table, Topic


@dataclass(frozen=True, slots=True)
class Kind:
    """What the lines of one primitive do by themselves.

    moved(context, line): the first one of those who wait left without being served, or one for which something was set
    aside, so that the next one's turn may have come. It changes few records; what takes more is left to due work.
    kept: a waiter that ended leaves a record, unless its request stays open to hold what it waits for.
    told(view, line): what the line is for, as events say it.
    leased: whoever's turn has come holds the thing already, by a lease that it has yet to fetch.
    check(context, waiter): `line_probes.check`, for kinds that signal their waiters.
    """

    moved: Callable[[Context, str], None]
    kept: bool
    describe: Callable[[View, str], dict[str, Any]]
    leased: bool
    check: Callable[[Context, Any], None]


KINDS: dict[str, Kind] = {}


def _never_signalled(context: Context, waiter: Any) -> None:
    raise AssertionError(f"{waiter.kind} signals its waiters, so it must declare `check`")


def declare(
    kind: str,
    moved: Callable[[Context, str], None],
    *,
    told: Callable[[View, str], dict[str, Any]],
    kept: bool = False,
    leased: bool = False,
    check: Callable[[Context, Any], None] = _never_signalled,
) -> None:
    """Declare the lines of a primitive, beside its tables."""
    assert kind not in KINDS, kind
    KINDS[kind] = Kind(moved, kept, told, leased, check)


WAITING = "WAITING"
SIGNALED = "SIGNALED"
ABSENT = "ABSENT"  # skipped until its client reconnects, see `line_probes`
NUMBER_MAX = 1 << 64  # above every place
PASSED_MAX = 256  # waiters at the head that have ended already, which one look at a line goes past

event_types(
    waiter_joined="somebody stands in line for a key, a quota or a pool",
    waiter_left="somebody gave up a place in line, ran out of time, or its run ended; state: EXPIRED or CANCELLED",
)


class Waiter(Record, frozen=True):
    """One place in a line. A waiter that no longer stands in it has no record.

    kind, line: which line. place: rises with every waiter that joins. units: how much it asks for. lease_seconds: for
    how long it wants to hold what it waits for, 0 where nothing is held. since_ms: wall time. due_ms: lease time at
    which the state ends by itself: waiting at the end of its patience, signalled when what was set aside passes on.
    keyed: the idempotency key of the request that waits, and its fingerprint. patient_until_ms: of a signalled one, the
    end of its patience. check_at_ms: lease time at which `line_probes.check` runs.
    """

    id: str
    space: str
    kind: str
    line: str
    scope_id: str
    holder: str
    session: str
    units: int
    lease_seconds: int
    place: int
    since_ms: int
    state: str
    due_ms: int
    keyed: Idempotency | None = None
    patient_until_ms: int = 0
    check_at_ms: int | UnsetType = UNSET


# ---------------------------------------------------------------------- changing a line


def join(
    context: Context,
    kind: str,
    line: str,
    *,
    scope_id: str,
    holder: str,
    session: str,
    wait_ms: int,
    units: int = 1,
    lease_seconds: int = 0,
) -> Waiter:
    """Add a waiter at the end of the line. wait_ms: lease time that it waits."""
    number = context.number()
    waiter = context.rows(WAITERS).put(
        Waiter(
            id=f"wtr_{number:020x}",
            space=context.space,
            kind=kind,
            line=line,
            scope_id=scope_id,
            holder=holder,
            session=session,
            units=units,
            lease_seconds=lease_seconds,
            place=number,
            since_ms=context.wall_now_ms,
            state=WAITING,
            due_ms=context.lease_now_ms + wait_ms,
            keyed=context.keyed,
        )
    )
    emit(context, "waiter.joined", waiter)
    return waiter


def emit(context: Context, type_: str, waiter: Waiter, **facts: Any) -> None:
    told = KINDS[waiter.kind].describe(context, waiter.line)
    context.emit(
        type_, ("waiter", waiter.id), waiter.scope_id, holder=waiter.holder, units=waiter.units, **told, **facts
    )


def pass_through(
    context: Context, kind: str, line: str, *, scope_id: str, holder: str, units: int, state: str, result: str
) -> WaiterOutcome:
    """What `join` and `serve` leave behind, in one, of a caller who is served without waiting, in a kept line."""
    id_, since_ms, forget_at_ms = context.new_id("wtr"), context.wall_now_ms, context.lease_now_ms + RETENTION_MS
    ended = WaiterOutcome(
        id_, context.space, kind, line, scope_id, holder, units, state, result, since_ms, forget_at_ms
    )
    return waiter_outcomes.note(context, ended)


def select_next(context: Context, kind: str, line: str, *, unsignalled: bool = False) -> Waiter | None:
    """The one whose turn it is; those before it who no longer stand in the line are removed.

    unsignalled: the first of those for whom nothing is set aside yet.
    None: nobody stands in the line, or so many have just gone that the sweep has to clear them first; one of them is
    the first then, so that the line's `moved` is called again. The same holds while the first is being probed.
    """
    rows = context.rows(WAITERS)
    index = UNSIGNALLED if unsignalled else QUEUE
    for passed in range(PASSED_MAX + 1):
        first = rows.first(index, (kind, line))
        if first is None or is_waiting(context, first):
            return None if first is None or unconfirmed(first) else first
        if passed < PASSED_MAX:
            give_up(context, first)
    return None


def signal(context: Context, waiter: Waiter, for_ms: int) -> Waiter:
    """Set aside what the waiter waits for: it has for_ms milliseconds of lease time to take it."""
    assert waiter.state == WAITING, waiter
    due_ms = context.lease_now_ms + for_ms
    signalled = msgspec.structs.replace(waiter, state=SIGNALED, due_ms=due_ms, patient_until_ms=waiter.due_ms)
    if context.feature_level >= 2:
        signalled = msgspec.structs.replace(signalled, check_at_ms=due_ms - for_ms // 2)
    return context.rows(WAITERS).put(signalled)


def withdraw(context: Context, kind: str, line: str) -> Waiter | None:
    """Set nothing aside any more for the last one that is signalled: it waits on in its place. None: it had gone."""
    last = context.rows(WAITERS).first(LAST_SIGNALLED, (kind, line))
    assert last is not None, (kind, line)
    if not is_waiting(context, last):
        give_up(context, last)
        return None
    waits = msgspec.structs.replace(last, state=WAITING, due_ms=last.patient_until_ms, patient_until_ms=0)
    return context.rows(WAITERS).put(msgspec.structs.replace(waits, check_at_ms=UNSET))


def serve(context: Context, waiter: Waiter, state: str = "", result: str = "") -> None:
    """The waiter has what it waited for, and stands in the line no more.

    state, result: of a kept one, the kind's word for having been served, and the id of what it got.
    """
    context.rows(WAITERS).delete(waiter.id)
    if _records_outcome(waiter):
        assert state, waiter
        waiter_outcomes.note(context, _ended(context, waiter, state, result))


def leave(context: Context, waiter: Waiter, state: str = "") -> None:
    """The waiter gives up its place, of its own will or because its time is up or its run ended.

    Calls the line's `moved` when that may let another one take its turn. state: of a kept one, as in `give_up`.
    """
    was_next = blocks_next(context, waiter)
    give_up(context, waiter, state)
    if was_next:
        KINDS[waiter.kind].moved(context, waiter.line)


def blocks_next(context: Context, waiter: Waiter) -> bool:
    """Whether another one's turn may come when this one leaves."""
    if waiter.state == SIGNALED:
        return True
    first = context.rows(WAITERS).first(UNSIGNALLED, (waiter.kind, waiter.line))
    return first is not None and first.id == waiter.id


def give_up(context: Context, waiter: Waiter, state: str = "") -> None:
    """Remove an unserved waiter, for a caller that then looks itself whose turn it is.

    state: of a kept one, how it ended; EXPIRED if its time is up and CANCELLED otherwise when not given.
    """
    context.rows(WAITERS).delete(waiter.id)
    emit(context, "waiter.left", waiter, state=state or _end_of(context, waiter))
    if _records_outcome(waiter):
        waiter_outcomes.note(context, _ended(context, waiter, state or _end_of(context, waiter)))
    elif waiter.keyed is not None:
        idempotency.drop(context, waiter.keyed[0])


def give_up_above(context: Context, kind: str, line: str, units: int, budget: int) -> int:
    """Cancel those who wait for more units than there can ever be, for a caller that looks itself whose turn it is.

    Returns how many, at most budget; below it: nobody is left.
    """
    above = context.rows(WAITERS).ordered(BY_UNITS, (kind, line), after=(units, NUMBER_MAX))
    found = list(islice(above, budget))
    for waiter in found:
        give_up(context, waiter)
    return len(found)


def any_above(view: View, kind: str, line: str, units: int) -> bool:
    """Whether somebody waits for more units than that."""
    return next(view.rows(WAITERS).ordered(BY_UNITS, (kind, line), after=(units, NUMBER_MAX)), None) is not None


def _records_outcome(waiter: Waiter) -> bool:
    return KINDS[waiter.kind].kept and not waiter.lease_seconds


def _end_of(view: View, waiter: Waiter) -> str:
    """The end of the run counts, for it may be written down much later than it was told."""
    return EXPIRED if waiter.due_ms <= view.lease_now_ms and _run_is_active(view, waiter) else CANCELLED


def _ended(view: View, waiter: Waiter, state: str, result: str = "") -> WaiterOutcome:
    w, forget_at_ms = waiter, view.lease_now_ms + RETENTION_MS
    return WaiterOutcome(
        w.id, w.space, w.kind, w.line, w.scope_id, w.holder, w.units, state, result, w.since_ms, forget_at_ms
    )


# ---------------------------------------------------------------------- looking at a line


def find(view: View, waiter_id: str) -> Waiter | None:
    """The waiter of that id in the request's space, if it stands in its line."""
    waiter = view.rows(WAITERS).get(waiter_id)
    return None if waiter is None or waiter.space != view.space or not is_waiting(view, waiter) else waiter


def ended(view: View, waiter_id: str) -> WaiterOutcome | None:
    """How the waiter of that id in the request's space ended, if its line is kept and that is still known.

    Whoever has no time left, or whose run takes no new work, has ended, whether or not the sweep came by.
    """
    waiter = view.rows(WAITERS).get(waiter_id)
    if waiter is None:
        return waiter_outcomes.find(view, waiter_id)
    if waiter.space != view.space or not _records_outcome(waiter) or is_waiting(view, waiter):
        return None
    return _ended(view, waiter, _end_of(view, waiter))


def is_waiting(view: View, waiter: Waiter) -> bool:
    """Whether the waiter still stands in its line by now: it has time left, and its run takes new work."""
    return waiter.due_ms > view.lease_now_ms and _run_is_active(view, waiter)


def unconfirmed(waiter: Waiter) -> bool:
    """Return whether the waiter is being probed or is absent."""
    return waiter.state == ABSENT or (waiter.state == WAITING and waiter.check_at_ms is not UNSET)


def _run_is_active(view: View, waiter: Waiter) -> bool:
    scope = view.rows(runs.RUNS).get(waiter.scope_id)
    return scope is not None and runs.ended(view, scope) is None


def head(view: View, kind: str, line: str, *, unsignalled: bool = False) -> Waiter | None:
    """The one whose turn is next. Behind PASSED_MAX who have just gone, the next one counts as standing.

    unsignalled: among those for whom nothing is set aside yet.
    """
    index = UNSIGNALLED if unsignalled else QUEUE
    for passed, waiter in enumerate(view.rows(WAITERS).ordered(index, (kind, line))):
        if passed == PASSED_MAX or is_waiting(view, waiter):
            return waiter
    return None


def position(view: View, waiter: Waiter) -> int:
    """1 for the first in line."""
    rows, group = view.rows(WAITERS), (waiter.kind, waiter.line)
    return rows.count(QUEUE, group) - rows.count(QUEUE, group, after=waiter.place) + (waiter.state == ABSENT)


def length(view: View, kind: str, line: str) -> int:
    """How many have a place in the line."""
    return view.rows(WAITERS).count(QUEUE, (kind, line))


def requested_units(view: View, kind: str, line: str) -> int:
    """Units that those ask for who wait, also those whom the sweep has yet to remove."""
    return view.rows(WAITERS).total(REQUESTED, (kind, line))


def reserved_units(view: View, kind: str, line: str) -> int:
    """Units set aside for those who are signalled, also for those whom the sweep has yet to remove."""
    return view.rows(WAITERS).total(RESERVED, (kind, line))


def topic(waiter_id: str) -> Topic:
    """What is touched when the waiter is signalled, served, or gone."""
    return (WAITERS.name, waiter_id)


# ---------------------------------------------------------------------- the table


def queue_of(waiter: Waiter) -> tuple[str, str]:
    return waiter.kind, waiter.line


QUEUE: Ordered[Waiter] = Ordered(group=queue_of, order=lambda w: w.place, states=(WAITING, SIGNALED), fixed=True)
UNSIGNALLED: Ordered[Waiter] = Ordered(group=queue_of, order=lambda w: w.place, states=(WAITING,), fixed=True)
LAST_SIGNALLED: Ordered[Waiter] = Ordered(group=queue_of, order=lambda w: -w.place, states=(SIGNALED,), fixed=True)
BY_UNITS: Ordered[Waiter] = Ordered(group=queue_of, order=lambda w: (w.units, w.place), states=(WAITING, ABSENT))
REQUESTED: Sum[Waiter] = Sum(group=queue_of, amount=lambda w: w.units, states=(WAITING,))
RESERVED: Sum[Waiter] = Sum(group=queue_of, amount=lambda w: w.units, states=(SIGNALED,))
IN_RUN: Ordered[Waiter] = Ordered(group=lambda w: w.scope_id, order=lambda w: w.place, fixed=True)
IN_SPACE: Ordered[Waiter] = Ordered(group=lambda w: w.space, order=lambda w: w.place, fixed=True)
# Whoever has yet to fetch what was passed on to it is not at work by that.
UNFETCHED: AgentLeases[Waiter] = AgentLeases(
    by=lambda w: (w.space, w.holder, w.session) if KINDS[w.kind].leased else None, leases=-1, states=(SIGNALED,)
)
_CHECK = Due[Waiter]("lines.check", "lease", lambda w: w.check_at_ms or None, lambda c, w: KINDS[w.kind].check(c, w))

WAITERS = Table(
    "waiters",
    Waiter,
    key=lambda w: w.id,
    space=lambda w: w.space,
    weight=lambda w: 512 + len(w.line),
    also=lambda w: (w.line,),
    indexes=(QUEUE, UNSIGNALLED, LAST_SIGNALLED, BY_UNITS, REQUESTED, RESERVED, IN_RUN, IN_SPACE, UNFETCHED),
    due=(Due("lines.leave", "lease", at=lambda w: w.due_ms, run=leave), _CHECK),
)


CHANGES_MAX = 512  # of records, after which the other lines are left to the next step


def _cancel(context: Context, scope_id: str, budget: int) -> int:
    return _clear(context, scope_id, budget, give_up)


def _remove(context: Context, scope_id: str, budget: int) -> int:
    """The same without a trace: wall time may bring it before they were cancelled."""
    return _clear(context, scope_id, budget, lambda _, waiter: context.rows(WAITERS).delete(waiter.id))


def _clear(context: Context, scope_id: str, budget: int, go: Callable[[Context, Waiter], None]) -> int:
    """Let them go line by line; then, once a line, the next one's turn may have come."""
    found = list(islice(context.rows(WAITERS).ordered(IN_RUN, scope_id), budget))
    begun = len(context.store.changes)
    for (kind, name), waiters in groupby(sorted(found, key=queue_of), key=queue_of):
        if len(context.store.changes) - begun > CHANGES_MAX:
            return budget
        moved = False
        for waiter in waiters:
            moved = blocks_next(context, waiter) or moved
            go(context, waiter)
        if moved:
            KINDS[kind].moved(context, name)
    return len(found)


cleanup_hooks.register_run("lines", end=_cancel, remove=_remove)
