"""Barriers: everybody who arrived goes on together, once as many have arrived as the barrier is for. The rules; the
calls are in `barrier_calls`.

A barrier belongs to a run. Each arrival has a key and counts once an epoch; the one that makes them `target` releases
the barrier in that same entry. A released barrier can be reset, which begins its next epoch with nobody there.
A barrier whose run ends while it is open is cancelled: that is so at once for every reader (`seen`), and written down
in bounded steps. A released one stays released.

How many have arrived is counted by an index and not kept in the barrier: else every arrival would wake all who wait
for the release. Arrivals of past epochs mean nothing any more; they are removed in bounded steps.
"""

from __future__ import annotations

from itertools import islice
from typing import Any

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import Run
from runstate_statemachine.schema.errors import NOT_FOUND, ApiError
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Rows, Table, Unique
from runstate_statemachine.tenancy.spaces import effective_retention_ms

OPEN = "OPEN"
RELEASED = "RELEASED"
CANCELLED = "CANCELLED"

TARGET_MAX = 100_000  # of a barrier, and so of the arrivals of an epoch
STEP_RECORDS = 256  # arrivals that one step of bookkeeping removes

event_types(
    barrier_created="a barrier was made",
    barrier_arrived="somebody arrived at a barrier; `arrived` of `target` are there now",
    barrier_released="as many arrived as a barrier is for, and all of them go on",
    barrier_reset="a released barrier began its next epoch, with nobody there",
    barrier_cancelled="a barrier's run ended before the barrier was released",
)


class Barrier(Record, frozen=True):
    """epoch: 1 for the first. forget_at_ms: wall time at which a released one without a name goes, for nobody who does
    not know its id can find it; None for every other one, which stays as long as its run.
    """

    id: str
    space: str
    scope_id: str
    name: str | None
    target: int
    epoch: int
    state: str
    created_at_ms: int
    forget_at_ms: int | None = None


class Arrival(Record, frozen=True):
    """Somebody who arrived in that epoch. key: the caller's own. at_ms: wall time."""

    space: str
    scope_id: str
    barrier_id: str
    epoch: int
    key: str
    at_ms: int


class CleanupJob(Record, frozen=True):
    """There are arrivals of past epochs to remove. at_ms: lease time of the next step."""

    barrier_id: str
    space: str
    at_ms: int


# ---------------------------------------------------------------------- changes


def create(context: Context, scope: Run, name: str | None, target: int) -> Barrier:
    """A new barrier of a run that takes new work."""
    assert 1 <= target <= TARGET_MAX, target
    barrier = Barrier(
        id=context.new_id("bar"),
        space=context.space,
        scope_id=scope.id,
        name=name,
        target=target,
        epoch=1,
        state=OPEN,
        created_at_ms=context.wall_now_ms,
    )
    context.rows(BARRIERS).put(barrier)
    _emit(context, "barrier.created", barrier)
    return barrier


def arrive(context: Context, barrier: Barrier, key: str) -> Barrier:
    """Count a key that has not arrived in this epoch, and release the barrier if it is the last one."""
    assert effective_state(context, barrier) == OPEN, barrier
    assert not has_arrived(context, barrier, key), (barrier, key)
    context.rows(ARRIVALS).put(
        Arrival(context.space, barrier.scope_id, barrier.id, barrier.epoch, key, context.wall_now_ms)
    )
    there = arrival_count(context, barrier)
    assert there <= barrier.target, (barrier, there)
    _emit(context, "barrier.arrived", barrier, arrivalKey=key, arrived=there)
    return _release(context, barrier) if there == barrier.target else barrier


def _release(context: Context, barrier: Barrier) -> Barrier:
    """Let all go on; the only place where a barrier is released."""
    assert barrier.state == OPEN, barrier
    forget_at_ms = None
    if barrier.name is None:
        forget_at_ms = context.wall_now_ms + effective_retention_ms(context)
    released = msgspec.structs.replace(barrier, state=RELEASED, forget_at_ms=forget_at_ms)
    context.rows(BARRIERS).put(released)
    _emit(context, "barrier.released", released)
    return released


def reset(context: Context, barrier: Barrier) -> Barrier:
    """Begin the next epoch of a released barrier; the only place where an epoch begins."""
    assert barrier.state == RELEASED, barrier
    begun = msgspec.structs.replace(barrier, state=OPEN, epoch=barrier.epoch + 1, forget_at_ms=None)
    context.rows(BARRIERS).put(begun)
    context.rows(CLEANUP_JOBS).put(CleanupJob(begun.id, begun.space, context.lease_now_ms))
    _emit(context, "barrier.reset", begun)
    return begun


def _cancel(context: Context, barrier: Barrier) -> None:
    """Write down that an open barrier's run has ended; the only place where a barrier is cancelled."""
    assert barrier.state == OPEN, barrier
    cancelled = msgspec.structs.replace(barrier, state=CANCELLED)
    context.rows(BARRIERS).put(cancelled)
    _emit(context, "barrier.cancelled", cancelled, arrived=arrival_count(context, cancelled))


def _emit(context: Context, type_: str, barrier: Barrier, **facts: Any) -> None:
    context.emit(
        type_,
        ("barrier", barrier.id),
        barrier.scope_id,
        name=barrier.name,
        epoch=barrier.epoch,
        target=barrier.target,
        **facts,
    )


# ---------------------------------------------------------------------- bookkeeping


def _run_cleanup_step(context: Context, clearing: CleanupJob) -> None:
    """Remove some of the arrivals of past epochs; go on from there with the next entry."""
    barrier = context.rows(BARRIERS)[clearing.barrier_id]
    if _remove_arrivals(context.rows(ARRIVALS), barrier.id, barrier.epoch, STEP_RECORDS) == STEP_RECORDS:
        context.rows(CLEANUP_JOBS).put(msgspec.structs.replace(clearing, at_ms=context.lease_now_ms + 1))
    else:
        context.rows(CLEANUP_JOBS).delete(clearing.barrier_id)


def _purge(context: Context, barrier: Barrier) -> None:
    """Remove a barrier that nobody can be expected to use again, its arrivals first."""
    if _remove_arrivals(context.rows(ARRIVALS), barrier.id, barrier.epoch + 1, STEP_RECORDS) == STEP_RECORDS:
        context.rows(BARRIERS).put(msgspec.structs.replace(barrier, forget_at_ms=context.wall_now_ms + 1))
    else:
        _delete(context, barrier)


def _remove_arrivals(rows: Rows[Arrival], barrier_id: str, below: int, budget: int) -> int:
    """Remove arrivals of epochs below the given one. Returns how many, at most budget; fewer: none is left."""
    oldest = list(islice(rows.ordered(AT_BARRIER, barrier_id), budget))
    past = [arrival for arrival in oldest if arrival.epoch < below]
    for arrival in past:
        rows.delete((barrier_id, arrival.epoch, arrival.key))
    return len(past)


def _delete(context: Context, barrier: Barrier) -> None:
    if barrier.id in context.rows(CLEANUP_JOBS):
        context.rows(CLEANUP_JOBS).delete(barrier.id)
    context.rows(BARRIERS).delete(barrier.id)


# ---------------------------------------------------------------------- looking


def find(view: View, barrier_id: str) -> Barrier:
    """The barrier of that id in the request's space. Raises NOT_FOUND."""
    barrier = view.rows(BARRIERS).get(barrier_id)
    if barrier is None or barrier.space != view.space:
        raise ApiError(NOT_FOUND, f"there is no barrier {barrier_id!r} in this space")
    return barrier


def find_by_name(view: View, scope_id: str, name: str) -> Barrier | None:
    """The barrier of that name in the run."""
    return view.rows(BARRIERS).find(BY_NAME, (scope_id, name))


def run_has_ended(view: View, barrier: Barrier) -> bool:
    """Whether the barrier's run takes no new work by now."""
    return runs.ended(view, runs.find(view, barrier.scope_id)) is not None


def effective_state(view: View, barrier: Barrier) -> str:
    """The state by now: an open barrier of a run that has ended is cancelled, whether or not the step came by."""
    return CANCELLED if barrier.state == OPEN and run_has_ended(view, barrier) else barrier.state


def has_arrived(view: View, barrier: Barrier, key: str) -> bool:
    """Whether the key has arrived in the present epoch."""
    return (barrier.id, barrier.epoch, key) in view.rows(ARRIVALS)


def arrival_count(view: View, barrier: Barrier) -> int:
    """How many have arrived in the present epoch."""
    return view.rows(ARRIVALS).count(AT_BARRIER, barrier.id, after=(barrier.epoch,))


def last_arrival(view: View, barrier: Barrier) -> Arrival | None:
    """The newest arrival of the present epoch."""
    return next(view.rows(ARRIVALS).backwards(NEWEST, (barrier.id, barrier.epoch)), None)


# ---------------------------------------------------------------------- tables

BY_NAME: Unique[Barrier] = Unique(by=lambda b: None if b.name is None else (b.scope_id, b.name))
IN_RUN: Ordered[Barrier] = Ordered(group=lambda b: b.scope_id, order=lambda b: b.id)
OPEN_IN_RUN: Ordered[Barrier] = Ordered(group=lambda b: b.scope_id if b.state == OPEN else None, order=lambda b: b.id)
OPEN_IN_SPACE: Ordered[Barrier] = Ordered(group=lambda b: b.space if b.state == OPEN else None, order=lambda b: b.id)
AT_BARRIER: Ordered[Arrival] = Ordered(group=lambda a: a.barrier_id, order=lambda a: (a.epoch, a.key))
NEWEST: Ordered[Arrival] = Ordered(
    group=lambda a: (a.barrier_id, a.epoch), order=lambda a: (a.at_ms, a.key), fixed=True
)

BARRIERS = Table(
    "barriers",
    Barrier,
    key=lambda b: b.id,
    space=lambda b: b.space,
    weight=lambda b: 512 + len(b.name or ""),
    indexes=(BY_NAME, IN_RUN, OPEN_IN_RUN, OPEN_IN_SPACE),
    due=(Due("barriers.forget", "wall", at=lambda b: b.forget_at_ms, run=_purge),),
)

ARRIVALS = Table(
    "barrier_arrivals",
    Arrival,
    key=lambda a: (a.barrier_id, a.epoch, a.key),
    space=lambda a: a.space,
    weight=lambda a: 256 + len(a.key),
    indexes=(AT_BARRIER, NEWEST),
)

CLEANUP_JOBS = Table(
    "barrier_clearings",
    CleanupJob,
    key=lambda c: c.barrier_id,
    space=lambda c: c.space,
    due=(Due("barriers.clear", "lease", at=lambda c: c.at_ms, run=_run_cleanup_step),),
)


def _end(context: Context, scope_id: str, budget: int) -> int:
    found = list(islice(context.rows(BARRIERS).ordered(OPEN_IN_RUN, scope_id), budget))
    for barrier in found:
        _cancel(context, barrier)
    return len(found)


def _remove(context: Context, scope_id: str, budget: int) -> int:
    left = budget
    while left > 0 and (barrier := context.rows(BARRIERS).first(IN_RUN, scope_id)) is not None:
        left -= _remove_arrivals(context.rows(ARRIVALS), barrier.id, barrier.epoch + 1, left)
        if left > 0:
            _delete(context, barrier)
            left -= 1
    return budget - left


cleanup_hooks.register_run("barriers", end=_end, remove=_remove)
