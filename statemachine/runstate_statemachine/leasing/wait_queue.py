"""FIFO wait queues for claims, quotas, pools and budgets.

Each resource has its own wait queue. Stored fields call the queue a `line` and a waiter's sequence number its `place`.
A waiter joins at the tail and stays until it is served, leaves, times out, or its run ends. A primitive can signal the
waiter at the head, which reserves the resource for a short time. If the waiter does not take it, the reservation passes
to the next waiter.

Waiters are served in order: sequence numbers only increase, and primitives pick the next waiter with `select_next`.
Waiting writes nothing to the log. A waiter that has timed out or whose run has ended counts as gone even before the
sweep. Each primitive decides what a waiter receives.

If a kind is declared `kept`, a finished waiter leaves a record in `waiter_outcomes`, and its stored response is
retained. Other waiters leave nothing behind. Neither does a waiter whose request stays open until it has a lease,
because its client never asks for the outcome.

A hold needs several resources at once, so no single primitive can serve its waiters. A primitive calls `wake_hold`
instead, and serves nothing behind that waiter.
"""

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
    """A primitive's callbacks and options for its wait queues.

    Attributes:
        moved: Called with the queue when the head or a signalled waiter leaves unserved, so that the next waiter can be
            served. It must change few records and leave larger work to due items.
        kept: Finished waiters leave an outcome record, unless their request stays open to get a lease.
        describe: Returns the event fields that identify the queue's resource.
        leased: A signalled waiter already holds a lease, which it has yet to fetch.
        check: `waiter_probes.check`, for kinds that signal their waiters.
        parent: Returns the ID of the named resource if the queue is that of one of its keys.
    """

    moved: Callable[[Context, str], None]
    kept: bool
    describe: Callable[[View, str], dict[str, Any]]
    leased: bool
    check: Callable[[Context, Any], None]
    parent: Callable[[View, str], str | UnsetType]

    @property
    def signals(self) -> bool:
        return self.check is not _never_signalled


KINDS: dict[str, Kind] = {}
HOLD_OBSERVERS: list[Callable[[Context, Waiter], None]] = []  # see `wake_hold`


def _never_signalled(context: Context, waiter: Any) -> None:
    raise AssertionError(f"{waiter.kind} signals its waiters, so it must declare `check`")


def declare(
    kind: str,
    moved: Callable[[Context, str], None],
    *,
    describe: Callable[[View, str], dict[str, Any]],
    kept: bool = False,
    leased: bool = False,
    check: Callable[[Context, Any], None] = _never_signalled,
    parent: Callable[[View, str], str | UnsetType] = lambda view, queue_id: UNSET,
) -> None:
    """Register a primitive's kind of wait queue. See `Kind` for the arguments."""
    assert kind not in KINDS, kind
    KINDS[kind] = Kind(moved, kept, describe, leased, check, parent)


WAITING = "WAITING"
SIGNALED = "SIGNALED"
ABSENT = "ABSENT"  # skipped until its client reconnects, see `waiter_probes`
NUMBER_MAX = 1 << 64  # above every sequence number
PASSED_MAX = 256  # expired waiters at the head that one lookup skips

event_types(
    waiter_joined="a client joined the wait queue of a claim, quota, pool or budget",
    waiter_left="a waiter left, timed out or its run ended; `state` is EXPIRED or CANCELLED",
)


class Waiter(Record, frozen=True):
    """One position in a wait queue. The record is deleted when the wait ends.

    Attributes:
        kind: The primitive that owns the queue.
        line: The queue's name within that kind.
        units: The requested amount.
        lease_seconds: The requested lease duration, or 0 if the request takes no lease.
        place: The sequence number that orders the queue.
        since_ms: The wall time at which the waiter joined.
        due_ms: The lease time at which the wait times out or, if signalled, the reservation expires.
        keyed: The idempotency key and fingerprint of the waiting request.
        patient_until_ms: The original wait timeout of a signalled waiter.
        check_at_ms: The lease time at which `waiter_probes.check` runs.
        hold_id: The hold that waits, if the waiter is one of a hold's.
        parent_id: The named quota, pool or budget, if the waiter waits for one of its keys.
        task_id: The task whose handler waits, as its client has named it. It is only shown.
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
    hold_id: str | UnsetType = UNSET
    parent_id: str | UnsetType = UNSET
    task_id: str | UnsetType = UNSET


# ---------------------------------------------------------------------- updates


def join(
    context: Context,
    kind: str,
    queue_id: str,
    *,
    scope_id: str,
    holder: str,
    session: str,
    wait_ms: int,
    units: int = 1,
    lease_seconds: int = 0,
    task_id: str | None = None,
) -> Waiter:
    """Add a waiter at the tail of the queue. `wait_ms` is its timeout in lease time."""
    number = context.number()
    return insert(
        context,
        Waiter(
            id=id_of(number),
            space=context.space,
            kind=kind,
            line=queue_id,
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
            task_id=task_id or UNSET,
        ),
    )


def insert(context: Context, waiter: Waiter) -> Waiter:
    """Add a waiter at the position of its sequence number, which may have been drawn earlier."""
    if parent_id := KINDS[waiter.kind].parent(context, waiter.line):
        waiter = msgspec.structs.replace(waiter, parent_id=parent_id)
    emit(context, "waiter.joined", context.rows(WAITERS).put(waiter))
    return waiter


def id_of(position: int) -> str:
    """Return the ID of the waiter with this sequence number."""
    return f"wtr_{position:020x}"


def wake_hold(context: Context, waiter: Waiter) -> None:
    """Notify a hold that its waiter could be served, or was removed. The hold reacts later, in a due item."""
    for observer in HOLD_OBSERVERS:
        observer(context, waiter)


def emit(context: Context, type_: str, waiter: Waiter, **facts: Any) -> None:
    resource = KINDS[waiter.kind].describe(context, waiter.line)
    context.emit(
        type_, ("waiter", waiter.id), waiter.scope_id, holder=waiter.holder, units=waiter.units, **resource, **facts
    )


def pass_through(
    context: Context, kind: str, queue_id: str, *, scope_id: str, holder: str, units: int, state: str, result: str
) -> WaiterOutcome:
    """Record the outcome of a client that was served without waiting, as `join` and `serve` would in a kept queue."""
    id_, since_ms, forget_at_ms = context.new_id("wtr"), context.wall_now_ms, context.lease_now_ms + RETENTION_MS
    ended = WaiterOutcome(
        id_, context.space, kind, queue_id, scope_id, holder, units, state, result, since_ms, forget_at_ms
    )
    return waiter_outcomes.note(context, ended)


def select_next(context: Context, kind: str, queue_id: str, *, unsignalled: bool = False) -> Waiter | None:
    """Remove expired waiters from the head of the queue, and return the next waiter to serve.

    With `unsignalled`, skip waiters that already have a reservation.

    Returns None if the queue is empty, its head is being probed, or more than PASSED_MAX waiters have expired. In the
    last two cases, the kind's `moved` is called later.
    """
    rows = context.rows(WAITERS)
    index = UNSIGNALLED if unsignalled else QUEUE
    most = context.step_size(PASSED_MAX)
    for passed in range(most + 1):
        first = rows.first(index, (kind, queue_id))
        if first is None or is_waiting(context, first):
            return None if first is None or unconfirmed(first) else first
        if passed < most:
            give_up(context, first)
    return None


def signal(context: Context, waiter: Waiter, for_ms: int) -> Waiter:
    """Reserve the resource for a waiter, which has `for_ms` of lease time to take it."""
    assert waiter.state == WAITING, waiter
    due_ms = context.lease_now_ms + for_ms
    signalled = msgspec.structs.replace(waiter, state=SIGNALED, due_ms=due_ms, patient_until_ms=waiter.due_ms)
    if context.feature_level >= 2:
        signalled = msgspec.structs.replace(signalled, check_at_ms=due_ms - for_ms // 2)
    return context.rows(WAITERS).put(signalled)


def withdraw(context: Context, kind: str, queue_id: str) -> Waiter | None:
    """Cancel the last reservation and return its waiter, which keeps its position. Returns None if it had expired."""
    last = context.rows(WAITERS).first(LAST_SIGNALLED, (kind, queue_id))
    assert last is not None, (kind, queue_id)
    if not is_waiting(context, last):
        give_up(context, last)
        return None
    waits = msgspec.structs.replace(last, state=WAITING, due_ms=last.patient_until_ms, patient_until_ms=0)
    return context.rows(WAITERS).put(msgspec.structs.replace(waits, check_at_ms=UNSET))


def serve(context: Context, waiter: Waiter, state: str = "", result: str = "") -> None:
    """Remove a waiter that has received its resource.

    For a kept waiter, `state` is the primitive's name for success and `result` is the ID of what it received.
    """
    context.rows(WAITERS).delete(waiter.id)
    if _records_outcome(waiter):
        assert state, waiter
        waiter_outcomes.note(context, _ended(context, waiter, state, result))


def leave(context: Context, waiter: Waiter, state: str = "") -> None:
    """Remove an unserved waiter like `give_up`, and call the kind's `moved` if that may unblock another waiter."""
    was_next = blocks_next(context, waiter)
    give_up(context, waiter, state)
    if was_next:
        KINDS[waiter.kind].moved(context, waiter.line)


def blocks_next(context: Context, waiter: Waiter) -> bool:
    """Return whether removing this waiter may allow another one to be served."""
    if waiter.state == SIGNALED:
        return True
    first = context.rows(WAITERS).first(UNSIGNALLED, (waiter.kind, waiter.line))
    return first is not None and first.id == waiter.id


def give_up(context: Context, waiter: Waiter, state: str = "") -> None:
    """Remove an unserved waiter. The caller is responsible for serving the next one.

    `state` is the outcome to record. It defaults to EXPIRED after a timeout and CANCELLED otherwise.
    """
    context.rows(WAITERS).delete(waiter.id)
    emit(context, "waiter.left", waiter, state=state or _end_of(context, waiter))
    if waiter.hold_id is not UNSET:
        wake_hold(context, waiter)
    elif _records_outcome(waiter):
        waiter_outcomes.note(context, _ended(context, waiter, state or _end_of(context, waiter)))
    elif waiter.keyed is not None:
        idempotency.drop(context, waiter.keyed[0])


def give_up_above(context: Context, kind: str, queue_id: str, units: int, budget: int) -> int:
    """Cancel waiters that request more than `units`. The caller is responsible for serving the next one.

    Returns the number cancelled; fewer than `budget` means done.
    """
    above = context.rows(WAITERS).ordered(BY_UNITS, (kind, queue_id), after=(units, NUMBER_MAX))
    found = list(islice(above, budget))
    for waiter in found:
        give_up(context, waiter)
    return len(found)


def any_above(view: View, kind: str, queue_id: str, units: int) -> bool:
    """Return whether any waiter requests more than `units`."""
    return next(view.rows(WAITERS).ordered(BY_UNITS, (kind, queue_id), after=(units, NUMBER_MAX)), None) is not None


def _records_outcome(waiter: Waiter) -> bool:
    return KINDS[waiter.kind].kept and not waiter.lease_seconds


def _end_of(view: View, waiter: Waiter) -> str:
    """Return the outcome of an unserved waiter.

    The end of its run takes precedence over a timeout, because queries may report it long before it is recorded.
    """
    return EXPIRED if waiter.due_ms <= view.lease_now_ms and _run_is_active(view, waiter) else CANCELLED


def _ended(view: View, waiter: Waiter, state: str, result: str = "") -> WaiterOutcome:
    w, forget_at_ms = waiter, view.lease_now_ms + RETENTION_MS
    return WaiterOutcome(
        w.id, w.space, w.kind, w.line, w.scope_id, w.holder, w.units, state, result, w.since_ms, forget_at_ms
    )


# ---------------------------------------------------------------------- reads


def find(view: View, waiter_id: str) -> Waiter | None:
    """Return a waiter of the request's space if it is still waiting."""
    waiter = view.rows(WAITERS).get(waiter_id)
    return None if waiter is None or waiter.space != view.space or not is_waiting(view, waiter) else waiter


def ended(view: View, waiter_id: str) -> WaiterOutcome | None:
    """Return the outcome of a kept waiter in the request's space, if it has ended and is still retained.

    A waiter that has timed out or whose run has ended counts as ended even before the sweep.
    """
    waiter = view.rows(WAITERS).get(waiter_id)
    if waiter is None:
        return waiter_outcomes.find(view, waiter_id)
    if not runs.is_visible(view, waiter) or not _records_outcome(waiter) or is_waiting(view, waiter):
        return None
    return _ended(view, waiter, _end_of(view, waiter))


def is_waiting(view: View, waiter: Waiter) -> bool:
    """Return whether the waiter has time left and its run is active."""
    return waiter.due_ms > view.lease_now_ms and _run_is_active(view, waiter)


def unconfirmed(waiter: Waiter) -> bool:
    """Return whether the waiter is being probed or is absent."""
    return waiter.state == ABSENT or (waiter.state == WAITING and waiter.check_at_ms is not UNSET)


def _run_is_active(view: View, waiter: Waiter) -> bool:
    run = view.rows(runs.RUNS).get(waiter.scope_id)
    return run is not None and runs.ended(view, run) is None


def head(view: View, kind: str, queue_id: str, *, unsignalled: bool = False) -> Waiter | None:
    """Return the next waiter without changing the queue.

    After skipping PASSED_MAX expired waiters, this returns the following one even if it has expired too. With
    `unsignalled`, waiters that already have a reservation are ignored.
    """
    index = UNSIGNALLED if unsignalled else QUEUE
    for passed, waiter in enumerate(view.rows(WAITERS).ordered(index, (kind, queue_id))):
        if is_waiting(view, waiter) or passed == view.step_size(PASSED_MAX):
            return waiter
        view.examine()
    return None


def position(view: View, waiter: Waiter) -> int:
    """Return the waiter's position in its queue, starting at 1."""
    rows, group = view.rows(WAITERS), (waiter.kind, waiter.line)
    return rows.count(QUEUE, group) - rows.count(QUEUE, group, after=waiter.place) + (waiter.state == ABSENT)


def length(view: View, kind: str, queue_id: str) -> int:
    """Return the number of waiting and signalled waiters in the queue."""
    return view.rows(WAITERS).count(QUEUE, (kind, queue_id))


def length_of_keys(view: View, parent_id: str) -> int:
    """Return the total `length` of the queues of a resource's keys."""
    return view.rows(WAITERS).count(OF_KEYS, parent_id)


def size(view: View, kind: str, queue_id: str) -> int:
    """Return the number of waiters in the queue, including absent ones."""
    rows = view.rows(WAITERS)
    return rows.count(BY_UNITS, (kind, queue_id)) + rows.count(LAST_SIGNALLED, (kind, queue_id))


def requested_units(view: View, kind: str, queue_id: str) -> int:
    """Return the units requested by waiters in state WAITING, including expired ones not yet swept."""
    return view.rows(WAITERS).total(REQUESTED, (kind, queue_id))


def reserved_units(view: View, kind: str, queue_id: str) -> int:
    """Return the units reserved for signalled waiters, including expired ones not yet swept."""
    return view.rows(WAITERS).total(RESERVED, (kind, queue_id))


def topic(waiter_id: str) -> Topic:
    """Return the topic that changes when the waiter, or any waiter of a hold, is signalled, served or removed."""
    return (WAITERS.name, waiter_id)


# ---------------------------------------------------------------------- the table


def _check(context: Context, waiter: Waiter) -> None:
    if waiter.hold_id is UNSET:
        KINDS[waiter.kind].check(context, waiter)
    else:  # an unconfirmed hold cannot stay as absent, because it blocks other queues too
        leave(context, waiter)


def queue_of(waiter: Waiter) -> tuple[str, str]:
    return waiter.kind, waiter.line


QUEUE: Ordered[Waiter] = Ordered(group=queue_of, order=lambda w: w.place, states=(WAITING, SIGNALED), fixed=True)
UNSIGNALLED: Ordered[Waiter] = Ordered(group=queue_of, order=lambda w: w.place, states=(WAITING,), fixed=True)
LAST_SIGNALLED: Ordered[Waiter] = Ordered(group=queue_of, order=lambda w: -w.place, states=(SIGNALED,), fixed=True)
BY_UNITS: Ordered[Waiter] = Ordered(group=queue_of, order=lambda w: (w.units, w.place), states=(WAITING, ABSENT))
REQUESTED: Sum[Waiter] = Sum(group=queue_of, amount=lambda w: w.units, states=(WAITING,))
RESERVED: Sum[Waiter] = Sum(group=queue_of, amount=lambda w: w.units, states=(SIGNALED,))
OF_KEYS: Ordered[Waiter] = Ordered(group=lambda w: w.parent_id or None, order=QUEUE.order, states=(WAITING, SIGNALED))
OF_TASK: Ordered[Waiter] = Ordered(
    group=lambda w: (w.space, w.task_id) if w.task_id else None, order=QUEUE.order, states=(WAITING,)
)
IN_RUN: Ordered[Waiter] = Ordered(group=lambda w: w.scope_id, order=lambda w: w.place, fixed=True)
IN_SPACE: Ordered[Waiter] = Ordered(group=lambda w: w.space, order=lambda w: w.place, fixed=True)
# A lease that was passed to a waiter does not make its agent active until it is fetched.
UNFETCHED: AgentLeases[Waiter] = AgentLeases(
    by=lambda w: (w.space, w.holder, w.session) if KINDS[w.kind].leased else None, leases=-1, states=(SIGNALED,)
)
_CHECK = Due[Waiter]("lines.check", "lease", lambda w: w.check_at_ms or None, _check)

WAITERS = Table(
    "waiters",
    Waiter,
    key=lambda w: w.id,
    space=lambda w: w.space,
    weight=lambda w: 512 + len(w.line),
    also=lambda w: (w.line,) if w.hold_id is UNSET else (w.line, w.hold_id),
    indexes=(
        QUEUE,
        UNSIGNALLED,
        LAST_SIGNALLED,
        BY_UNITS,
        REQUESTED,
        RESERVED,
        OF_KEYS,
        OF_TASK,
        IN_RUN,
        IN_SPACE,
        UNFETCHED,
    ),
    due=(Due("lines.leave", "lease", at=lambda w: w.due_ms, run=leave), _CHECK),
)


# ---------------------------------------------------------------------- cleanup of ended runs

CHANGES_MAX = 512  # record changes after which the remaining queues are left to the next step


def _cancel(context: Context, scope_id: str, budget: int) -> int:
    return _clear(context, scope_id, budget, give_up)


def _remove(context: Context, scope_id: str, budget: int) -> int:
    """Delete a run's waiters without events or outcomes. A wall clock jump can purge a run before its teardown."""
    return _clear(context, scope_id, budget, lambda _, waiter: context.rows(WAITERS).delete(waiter.id))


def _clear(context: Context, scope_id: str, budget: int, go: Callable[[Context, Waiter], None]) -> int:
    """Remove a run's waiters queue by queue, and call `moved` at most once per queue."""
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
