"""Operations and queries on barriers: create, declare by name, arrive, reset and get.

A name is unique within its run, and identifies the barrier until the run is purged. An arrival or a reset can specify
its epoch, so that a delayed retry does not affect the next epoch.
"""

from collections.abc import Sequence
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation, query
from runstate_statemachine.primitives.barriers import state as barriers
from runstate_statemachine.primitives.barriers.state import BARRIERS, OPEN, RELEASED, TARGET_MAX, Barrier
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    BARRIER_CANCELLED,
    BARRIER_RELEASED,
    CONFLICT,
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    SCOPE_CANCELLED,
    ApiError,
)
from runstate_statemachine.schema.types import COUNT_MAX, Id, Key, Name, Request, Response, WaitMs
from runstate_statemachine.store.tables import Topic

Target: TypeAlias = Annotated[int, Meta(ge=1, le=TARGET_MAX)]
Epoch: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]
State: TypeAlias = Literal["OPEN", "RELEASED", "CANCELLED"]


class CreateBarrier(Request, frozen=True):
    """Create a barrier that is released after `target` arrivals."""

    scope_id: Id
    target: Target


class DeclareBarrier(Request, frozen=True):
    """Declare a barrier. Without `target`, only look it up."""

    name: Name
    scope_id: Id
    target: Target | None = None


class ArriveAtBarrier(Request, frozen=True):
    """Arrive in `epoch`, by default the current one."""

    barrier_id: Id
    arrival_key: Key
    epoch: Epoch | None = None


class ResetBarrier(Request, frozen=True):
    """End `epoch`, by default the current one."""

    barrier_id: Id
    epoch: Epoch | None = None


class GetBarrier(Request, frozen=True):
    """Read a barrier, waiting up to `wait_ms` for the release of `epoch`, by default the current one."""

    barrier_id: Id
    wait_ms: WaitMs = 0
    epoch: Epoch | None = None


class BarrierView(Response, frozen=True):
    """A barrier. `arrived` counts the arrivals in the current epoch. `name` is absent if the barrier has none."""

    id: str
    scope_id: str
    target: int
    arrived: int
    epoch: int
    state: State
    name: str | UnsetType = UNSET


class BarrierAwaited(BarrierView, frozen=True):
    """A BarrierView whose requested epoch has not been released yet. A long poll keeps waiting on this type."""


def _view(view: View, barrier: Barrier, into: type[BarrierView] = BarrierView) -> BarrierView:
    return into(
        id=barrier.id,
        scope_id=barrier.scope_id,
        target=barrier.target,
        arrived=barriers.arrival_count(view, barrier),
        epoch=barrier.epoch,
        state=barriers.effective_state(view, barrier),  # type: ignore[arg-type]
        name=UNSET if barrier.name is None else barrier.name,
    )


# ---------------------------------------------------------------------- creation


@operation(
    "barriers.create",
    "POST /barriers",
    drains=False,
    audit=Audit.NONE,
    statuses=(201,),
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("barrier.created",),
)
def create(context: Context, request: CreateBarrier) -> BarrierView:
    """Create an unnamed barrier in a run."""
    run = runs.require_active(context, request.scope_id)
    context.mark_created()
    return _view(context, barriers.create(context, run, None, request.target))


def _look_up(view: View, request: DeclareBarrier) -> BarrierView | None:
    run = runs.find(view, request.scope_id)
    barrier = barriers.find_by_name(view, run.id, request.name)
    if barrier is None:
        if request.target is None:
            raise ApiError(NOT_FOUND, f"there is no barrier named {request.name!r} in run {run.id}")
        return None
    if request.target not in (None, barrier.target):
        raise ApiError(
            CONFLICT,
            f"barrier {request.name!r} already exists with different settings: "
            f"target is {barrier.target}, not {request.target}; use the existing target or another name",
            differs=["target"],
        )
    return _view(view, barrier)


@operation(
    "barriers.declare",
    "PUT /barriers/by-name/{name}",
    idempotent=True,
    lookup=_look_up,
    drains=False,
    audit=Audit.NONE,
    statuses=(200, 201),
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("barrier.created",),
)
def declare(context: Context, request: DeclareBarrier) -> BarrierView:
    """Get a barrier of a run by name, or create it.

    Fails with NOT_FOUND if the barrier does not exist and `target` is omitted, and with CONFLICT if it exists with a
    different target.
    """
    run = runs.require_active(context, request.scope_id)
    assert request.target is not None, request
    context.mark_created()
    return _view(context, barriers.create(context, run, request.name, request.target))


# ---------------------------------------------------------------------- arrival and reset


@operation(
    "barriers.arrive",
    "POST /barriers/{barrierId}/arrive",
    drains=False,
    audit=Audit.NONE,
    errors=(NOT_FOUND, CONFLICT, BARRIER_RELEASED, BARRIER_CANCELLED),
    events=("barrier.arrived", "barrier.released"),
)
def arrive(context: Context, request: ArriveAtBarrier) -> BarrierView:
    """Arrive at a barrier.

    If `arrivalKey` has already arrived in this epoch, the request succeeds in any state and is not counted again. Fails
    with BARRIER_RELEASED if the epoch was released without this participant, and with BARRIER_CANCELLED if the run has
    ended.
    """
    barrier = barriers.find(context, request.barrier_id)
    epoch = barrier.epoch if request.epoch is None else request.epoch
    if epoch == barrier.epoch and barriers.has_arrived(context, barrier, request.arrival_key):
        return _view(context, barrier)
    if barriers.run_has_ended(context, barrier):
        raise _cancelled_error(barrier)
    if epoch > barrier.epoch:
        raise _future_epoch_error(barrier, epoch)
    if epoch < barrier.epoch or barrier.state == RELEASED:
        raise ApiError(
            BARRIER_RELEASED, f"epoch {epoch} of barrier {barrier.id} was already released", epoch=barrier.epoch
        )
    return _view(context, barriers.arrive(context, barrier, request.arrival_key))


@operation(
    "barriers.reset",
    "POST /barriers/{barrierId}/reset",
    drains=False,
    audit=Audit.NONE,
    errors=(NOT_FOUND, CONFLICT, BARRIER_CANCELLED),
    events=("barrier.reset",),
)
def reset(context: Context, request: ResetBarrier) -> BarrierView:
    """Start the next epoch of a released barrier.

    Fails with CONFLICT while the barrier is open. Pass the `epoch` to end to make the request idempotent.
    """
    barrier = barriers.find(context, request.barrier_id)
    if request.epoch is not None and request.epoch < barrier.epoch:
        return _view(context, barrier)
    if barriers.run_has_ended(context, barrier):
        raise _cancelled_error(barrier)
    if request.epoch is not None and request.epoch > barrier.epoch:
        raise _future_epoch_error(barrier, request.epoch)
    if barrier.state == OPEN:
        count = barriers.arrival_count(context, barrier)
        raise ApiError(
            CONFLICT,
            f"failed to reset barrier {barrier.id}: only {count} of {barrier.target} participants have arrived "
            f"in epoch {barrier.epoch}; wait until it is released",
            epoch=barrier.epoch,
            arrived=count,
        )
    return _view(context, barriers.reset(context, barrier))


def _cancelled_error(barrier: Barrier) -> ApiError:
    return ApiError(BARRIER_CANCELLED, f"the run of barrier {barrier.id} has ended")


def _future_epoch_error(barrier: Barrier, epoch: int) -> ApiError:
    message = f"epoch {epoch} of barrier {barrier.id} has not started; the current epoch is {barrier.epoch}"
    return ApiError(CONFLICT, message, epoch=barrier.epoch)


# ---------------------------------------------------------------------- queries


def _topics(view: View, request: GetBarrier) -> Sequence[Topic]:
    barrier = view.rows(BARRIERS).get(request.barrier_id)
    lineage = [] if barrier is None else runs.lineage_topics(view, barrier.scope_id)
    return [(BARRIERS.name, request.barrier_id), *lineage]


def _pin_epoch(request: GetBarrier, response: BarrierView) -> GetBarrier:
    """Bind a long poll to the epoch in which it started, so that a reset does not make it miss the release."""
    return request if request.epoch is not None else msgspec.structs.replace(request, epoch=response.epoch)


@query(
    "barriers.get",
    "GET /barriers/{barrierId}",
    errors=(NOT_FOUND,),
    topics=_topics,
    settled=lambda response: not isinstance(response, BarrierAwaited),
    again=_pin_epoch,
)
def get(view: View, request: GetBarrier) -> BarrierView:
    """Get a barrier. With `waitMs`, waits until the epoch is released or the run has ended."""
    barrier = barriers.find(view, request.barrier_id)
    epoch = barrier.epoch if request.epoch is None else request.epoch
    over = epoch < barrier.epoch or (epoch == barrier.epoch and barrier.state == RELEASED)
    if over or barriers.run_has_ended(view, barrier):
        return _view(view, barrier)
    return _view(view, barrier, BarrierAwaited)
