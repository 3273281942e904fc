"""The calls of the API on barriers: make, look up by name, arrive, reset, wait. The rules are in `barriers`.

A name is unique in its run and finds the barrier as long as the run is kept. An arrival or a reset may say which epoch
it is for, so that a late repeat does nothing to the next one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import operation, query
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
    """target: how many arrivals release it."""

    scope_id: Id
    target: Target


class DeclareBarrier(Request, frozen=True):
    """Without a target it only looks up."""

    name: Name
    scope_id: Id
    target: Target | None = None


class ArriveAtBarrier(Request, frozen=True):
    """epoch: the one to arrive in; the present one when absent."""

    barrier_id: Id
    arrival_key: Key
    epoch: Epoch | None = None


class ResetBarrier(Request, frozen=True):
    """epoch: the one to end; the present one when absent."""

    barrier_id: Id
    epoch: Epoch | None = None


class GetBarrier(Request, frozen=True):
    """wait_ms: how long to wait for the release. epoch: of that epoch; of the present one when absent."""

    barrier_id: Id
    wait_ms: WaitMs = 0
    epoch: Epoch | None = None


class BarrierView(Response, frozen=True):
    """name: absent from one that has none. arrived: in the present epoch."""

    id: str
    scope_id: str
    target: int
    arrived: int
    epoch: int
    state: State
    name: str | UnsetType = UNSET


class BarrierAwaited(BarrierView, frozen=True):
    """The same, of a barrier that has yet to do what the reader waits for."""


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


# ---------------------------------------------------------------------- making


@operation(
    "barriers.create",
    "POST /barriers",
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("barrier.created",),
)
def create(context: Context, request: CreateBarrier) -> BarrierView:
    """Make a barrier without a name in a run."""
    scope = runs.require_active(context, request.scope_id)
    context.mark_created()
    return _view(context, barriers.create(context, scope, None, request.target))


def _look_up(view: View, request: DeclareBarrier) -> BarrierView | None:
    scope = runs.find(view, request.scope_id)
    barrier = barriers.find_by_name(view, scope.id, request.name)
    if barrier is None:
        if request.target is None:
            raise ApiError(NOT_FOUND, f"there is no barrier named {request.name!r} in scope {scope.id}")
        return None
    if request.target not in (None, barrier.target):
        raise ApiError(
            CONFLICT,
            f"barrier {request.name!r} exists with other settings: target is {barrier.target}, not {request.target}",
            differs=["target"],
        )
    return _view(view, barrier)


@operation(
    "barriers.declare",
    "PUT /barriers/by-name/{name}",
    repeatable=True,
    lookup=_look_up,
    errors=(NOT_FOUND, CONFLICT, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("barrier.created",),
)
def declare(context: Context, request: DeclareBarrier) -> BarrierView:
    """Look a barrier of a run up by its name, check the target given against its own, or make it.

    Without a target one that does not exist is NOT_FOUND.
    """
    scope = runs.require_active(context, request.scope_id)
    assert request.target is not None, request
    context.mark_created()
    return _view(context, barriers.create(context, scope, request.name, request.target))


# ---------------------------------------------------------------------- arriving, and the next epoch


@operation(
    "barriers.arrive",
    "POST /barriers/{barrierId}/arrive",
    errors=(NOT_FOUND, CONFLICT, BARRIER_RELEASED, BARRIER_CANCELLED),
    events=("barrier.arrived", "barrier.released"),
)
def arrive(context: Context, request: ArriveAtBarrier) -> BarrierView:
    """Arrive at a barrier. A key that has arrived in this epoch already counts no second time, whatever the state.

    BARRIER_RELEASED: the others have gone on without it. BARRIER_CANCELLED: the run has ended.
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
        raise ApiError(BARRIER_RELEASED, f"epoch {epoch} of barrier {barrier.id} was released", epoch=barrier.epoch)
    return _view(context, barriers.arrive(context, barrier, request.arrival_key))


@operation(
    "barriers.reset",
    "POST /barriers/{barrierId}/reset",
    errors=(NOT_FOUND, CONFLICT, BARRIER_CANCELLED),
    events=("barrier.reset",),
)
def reset(context: Context, request: ResetBarrier) -> BarrierView:
    """Begin the next epoch of a released barrier; CONFLICT while it is open.

    With the `epoch` that it is to end a repeat changes nothing.
    """
    barrier = barriers.find(context, request.barrier_id)
    if request.epoch is not None and request.epoch < barrier.epoch:
        return _view(context, barrier)
    if barriers.run_has_ended(context, barrier):
        raise _cancelled_error(barrier)
    if request.epoch is not None and request.epoch > barrier.epoch:
        raise _future_epoch_error(barrier, request.epoch)
    if barrier.state == OPEN:
        there = barriers.arrival_count(context, barrier)
        raise ApiError(
            CONFLICT,
            f"barrier {barrier.id} is not released: {there} of {barrier.target} have arrived in epoch {barrier.epoch}",
            epoch=barrier.epoch,
            arrived=there,
        )
    return _view(context, barriers.reset(context, barrier))


def _cancelled_error(barrier: Barrier) -> ApiError:
    return ApiError(BARRIER_CANCELLED, f"the run of barrier {barrier.id} has ended")


def _future_epoch_error(barrier: Barrier, epoch: int) -> ApiError:
    message = f"barrier {barrier.id} is in epoch {barrier.epoch}, and not yet in epoch {epoch}"
    return ApiError(CONFLICT, message, epoch=barrier.epoch)


# ---------------------------------------------------------------------- looking


def _topics(view: View, request: GetBarrier) -> Sequence[Topic]:
    barrier = view.rows(BARRIERS).get(request.barrier_id)
    lineage = [] if barrier is None else runs.lineage_topics(view, barrier.scope_id)
    return [(BARRIERS.name, request.barrier_id), *lineage]


def _pin_epoch(request: GetBarrier, answer: BarrierView) -> GetBarrier:
    """Who waits for the present epoch waits for that one, also when the next one begins meanwhile."""
    return request if request.epoch is not None else msgspec.structs.replace(request, epoch=answer.epoch)


@query(
    "barriers.get",
    "GET /barriers/{barrierId}",
    errors=(NOT_FOUND,),
    topics=_topics,
    settled=lambda answer: not isinstance(answer, BarrierAwaited),
    again=_pin_epoch,
)
def get(view: View, request: GetBarrier) -> BarrierView:
    """A barrier as it is. Waits until it is released, or that epoch is over, or its run has ended."""
    barrier = barriers.find(view, request.barrier_id)
    epoch = barrier.epoch if request.epoch is None else request.epoch
    over = epoch < barrier.epoch or (epoch == barrier.epoch and barrier.state == RELEASED)
    if over or barriers.run_has_ended(view, barrier):
        return _view(view, barrier)
    return _view(view, barrier, BarrierAwaited)
