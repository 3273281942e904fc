"""Barrier records and transitions. A barrier releases all participants once `target` of them have arrived.

A barrier belongs to a run. Each arrival has a key and counts once per epoch. The arrival that reaches the target
releases the barrier in the same log entry. Resetting a released barrier starts the next epoch with no arrivals.

When a run ends, its open barriers are cancelled. Readers see this immediately (`effective_state`), and the records are
updated in bounded steps. A released barrier stays released.

The arrival count comes from an index. If it were stored in the barrier's record, every arrival would wake all clients
that wait for the release. Arrivals of past epochs are deleted in bounded steps.
"""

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

TARGET_MAX = 100_000  # also bounds the arrivals per epoch
STEP_RECORDS = 256  # arrivals that one cleanup step deletes

event_types(
    barrier_created="a barrier was created",
    barrier_arrived="a participant arrived at a barrier; `arrived` of `target` participants have now arrived",
    barrier_released="a barrier reached its target and released all participants",
    barrier_reset="a released barrier was reset and started its next epoch with no arrivals",
    barrier_cancelled="a barrier's run ended before the barrier was released",
)


class Barrier(Record, frozen=True):
    """A barrier in a run.

    Attributes:
        epoch: Starts at 1 and increases with each reset.
        forget_at_ms: Wall time at which a released, unnamed barrier is purged, since it can be found only by its ID.
            None for all other barriers, which live as long as their run.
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
    """One participant's arrival in an epoch. The client chooses `key`. `at_ms` is wall time."""

    space: str
    scope_id: str
    barrier_id: str
    epoch: int
    key: str
    at_ms: int


class CleanupJob(Record, frozen=True):
    """A job that deletes a barrier's arrivals of past epochs. `at_ms` is the lease time of its next step."""

    barrier_id: str
    space: str
    at_ms: int


# ---------------------------------------------------------------------- transitions


def create(context: Context, run: Run, name: str | None, target: int) -> Barrier:
    """Create a barrier in an active run."""
    assert 1 <= target <= TARGET_MAX, target
    barrier = Barrier(
        id=context.new_id("bar"),
        space=context.space,
        scope_id=run.id,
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
    """Record the first arrival of `key` in this epoch, and release the barrier if that reaches the target."""
    assert effective_state(context, barrier) == OPEN, barrier
    assert not has_arrived(context, barrier, key), (barrier, key)
    context.rows(ARRIVALS).put(
        Arrival(context.space, barrier.scope_id, barrier.id, barrier.epoch, key, context.wall_now_ms)
    )
    count = arrival_count(context, barrier)
    assert count <= barrier.target, (barrier, count)
    _emit(context, "barrier.arrived", barrier, arrivalKey=key, arrived=count)
    return _release(context, barrier) if count == barrier.target else barrier


def _release(context: Context, barrier: Barrier) -> Barrier:
    """Release an open barrier. Every release goes through here."""
    assert barrier.state == OPEN, barrier
    forget_at_ms = None
    if barrier.name is None:
        forget_at_ms = context.wall_now_ms + effective_retention_ms(context)
    released = msgspec.structs.replace(barrier, state=RELEASED, forget_at_ms=forget_at_ms)
    context.rows(BARRIERS).put(released)
    _emit(context, "barrier.released", released)
    return released


def reset(context: Context, barrier: Barrier) -> Barrier:
    """Start the next epoch of a released barrier. No other function changes the epoch."""
    assert barrier.state == RELEASED, barrier
    reopened = msgspec.structs.replace(barrier, state=OPEN, epoch=barrier.epoch + 1, forget_at_ms=None)
    context.rows(BARRIERS).put(reopened)
    context.rows(CLEANUP_JOBS).put(CleanupJob(reopened.id, reopened.space, context.lease_now_ms))
    _emit(context, "barrier.reset", reopened)
    return reopened


def _cancel(context: Context, barrier: Barrier) -> None:
    """Cancel an open barrier whose run has ended. Every cancellation goes through here."""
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


# ---------------------------------------------------------------------- cleanup


def _run_cleanup_step(context: Context, job: CleanupJob) -> None:
    """Delete a batch of arrivals of past epochs, and schedule the next step if more may remain."""
    barrier = context.rows(BARRIERS)[job.barrier_id]
    if _remove_arrivals(context.rows(ARRIVALS), barrier.id, barrier.epoch, STEP_RECORDS) == STEP_RECORDS:
        context.rows(CLEANUP_JOBS).put(msgspec.structs.replace(job, at_ms=context.lease_now_ms + 1))
    else:
        context.rows(CLEANUP_JOBS).delete(job.barrier_id)


def _purge(context: Context, barrier: Barrier) -> None:
    """Delete a barrier whose retention period has passed, arrivals first, in bounded steps."""
    if _remove_arrivals(context.rows(ARRIVALS), barrier.id, barrier.epoch + 1, STEP_RECORDS) == STEP_RECORDS:
        context.rows(BARRIERS).put(msgspec.structs.replace(barrier, forget_at_ms=context.wall_now_ms + 1))
    else:
        _delete(context, barrier)


def _remove_arrivals(rows: Rows[Arrival], barrier_id: str, below: int, budget: int) -> int:
    """Delete up to `budget` arrivals of epochs before `below`. Return the count; less than `budget` means done."""
    oldest = list(islice(rows.ordered(AT_BARRIER, barrier_id), budget))
    past = [arrival for arrival in oldest if arrival.epoch < below]
    for arrival in past:
        rows.delete((barrier_id, arrival.epoch, arrival.key))
    return len(past)


def _delete(context: Context, barrier: Barrier) -> None:
    if barrier.id in context.rows(CLEANUP_JOBS):
        context.rows(CLEANUP_JOBS).delete(barrier.id)
    context.rows(BARRIERS).delete(barrier.id)


# ---------------------------------------------------------------------- lookups


def find(view: View, barrier_id: str) -> Barrier:
    """Return the barrier with this ID in the request's space. Raises NOT_FOUND."""
    barrier = view.rows(BARRIERS).get(barrier_id)
    if barrier is None or barrier.space != view.space or runs.is_purged(view, view.rows(runs.RUNS)[barrier.scope_id]):
        raise ApiError(NOT_FOUND, f"there is no barrier {barrier_id!r} in this space")
    return barrier


def find_by_name(view: View, scope_id: str, name: str) -> Barrier | None:
    """Return the barrier with this name in the run, or None."""
    return view.rows(BARRIERS).find(BY_NAME, (scope_id, name))


def run_has_ended(view: View, barrier: Barrier) -> bool:
    """Return whether the barrier's run has ended, even if the sweep has not processed that yet."""
    return runs.ended(view, view.rows(runs.RUNS)[barrier.scope_id]) is not None


def effective_state(view: View, barrier: Barrier) -> str:
    """Return the barrier's state. An open barrier of an ended run is CANCELLED, even before its record says so."""
    return CANCELLED if barrier.state == OPEN and run_has_ended(view, barrier) else barrier.state


def has_arrived(view: View, barrier: Barrier, key: str) -> bool:
    """Return whether the key has arrived in the current epoch."""
    return (barrier.id, barrier.epoch, key) in view.rows(ARRIVALS)


def arrival_count(view: View, barrier: Barrier) -> int:
    """Return the number of arrivals in the current epoch."""
    return view.rows(ARRIVALS).count(AT_BARRIER, barrier.id, after=(barrier.epoch,))


def last_arrival(view: View, barrier: Barrier) -> Arrival | None:
    """Return the latest arrival of the current epoch, or None."""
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
