"""Acquiring units of a pool, at once or through its line. The rules are in `pools`, the other calls in `grants`.

Units that are not free, or that others wait for, are CAPACITY_UNAVAILABLE. With `waitMs` the caller stands in the
pool's line for that time. With `waiterId` it takes what was set aside for a place that `permit_waiters` gave it; any
such place for which nothing is set aside is CAPACITY_UNAVAILABLE, for that is what clients go on after.

The answer to the one who acquired is the only way by which a token leaves.
"""

from __future__ import annotations

from typing import Any

from statemachine import leases, line_probes, lines, permits, plans, pools, scopes
from statemachine.context import Context, View
from statemachine.declare import Wait, operation
from statemachine.errors import (
    CAPACITY_UNAVAILABLE,
    CONCURRENCY_LIMITED,
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    SCOPE_CANCELLED,
    VALIDATION_FAILED,
    Refused,
)
from statemachine.lines import Waiter
from statemachine.patience import PlaceSeconds, patience_ms
from statemachine.pool_settings import Units
from statemachine.pools import BY_WAITER, GRANTS, LINES, Grant, Pool
from statemachine.types import (
    LEASE_SECONDS_DEFAULT,
    Answer,
    Id,
    InLine,
    LeaseSeconds,
    Name,
    Request,
    WaitMs,
)


class AcquireUnits(Request, frozen=True):
    """units: 1 when absent, or as many as were set aside. waiter_id: the place for which they were.

    wait_ms: how long to stand in the pool's line when they are not free, at most 30,000; not with waiter_id.
    ttl_seconds: or for so long, over several requests with the same idempotency key.
    """

    permit_id: Id
    scope_id: Id
    holder: Name
    holder_session: Name
    units: Units | None = None
    lease_seconds: LeaseSeconds | None = None
    waiter_id: Id | None = None
    wait_ms: WaitMs = 0
    ttl_seconds: PlaceSeconds | None = None


class TakeUnits(Request, frozen=True):
    waiter_id: Id
    permit_id: Id
    scope_id: Id
    units: Units
    leave: bool


class UnitsGranted(Answer, frozen=True):
    """generation: rises with every grant of the pool."""

    grant_id: str
    permit_id: str
    scope_id: str
    token: str
    generation: int
    units: int
    lease_expires_at: str


class UnitsInLine(InLine, frozen=True):
    waiter_id: str
    permit_id: str
    scope_id: str
    units: int


# ---------------------------------------------------------------------- acquiring


def _topic(answer: Any) -> Any:
    return lines.topic(answer["waiterId"])


def _resume(answer: Any, leave: bool) -> TakeUnits:
    return TakeUnits(
        waiter_id=answer["waiterId"],
        permit_id=answer["permitId"],
        scope_id=answer["scopeId"],
        units=answer["units"],
        leave=leave,
    )


ACQUIRE_ERRORS = (NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, CAPACITY_UNAVAILABLE, CONCURRENCY_LIMITED)
ACQUIRE_EVENTS = ("grant.acquired", "grant.lapsed", "waiter.joined")


@operation(
    "permits.acquire",
    "POST /permits/{permitId}/acquire",
    errors=ACQUIRE_ERRORS,
    events=ACQUIRE_EVENTS,
    wait=Wait(take="permits.take", topic=_topic, resume=_resume),
)
def acquire(context: Context, request: AcquireUnits) -> UnitsGranted | UnitsInLine:
    """Hold units of a pool, or stand in its line if `waitMs` is given, or take what was set aside for `waiterId`.

    CAPACITY_UNAVAILABLE: as many are not free, others wait in line, or nothing is set aside for that place.
    """
    scope = scopes.require_active(context, request.scope_id)
    pool = permits.find(context, request.permit_id)
    seconds = request.lease_seconds or LEASE_SECONDS_DEFAULT
    holder, session = request.holder, request.holder_session
    if request.waiter_id is not None:
        waiter = _set_aside(context, request, pool, request.waiter_id)
        plans.require_room(context, holder, session)
        grant = pools.begin(context, pool, waiter.units, scope.id, holder, session, seconds, waiter)
        return _granted(context, grant)
    units = request.units or 1
    permits.require_possible(pool, units)
    taken = permits.take(context, pool, units, scope.id, holder, session, seconds)
    if taken is not None:
        return _granted(context, taken)
    if not request.wait_ms:
        raise _unavailable(context, pool, units)
    waiter = lines.join(
        context,
        LINES,
        pool.id,
        scope_id=scope.id,
        holder=holder,
        session=session,
        wait_ms=patience_ms(context, request.wait_ms, request.ttl_seconds),
        units=units,
        lease_seconds=seconds,
    )
    context.mark_waiting()
    return UnitsInLine(waiter.id, pool.id, scope.id, units)


def _set_aside(view: View, request: AcquireUnits, pool: Pool, waiter_id: str) -> Waiter:
    """The place of the request, if units are set aside for it. Raises CAPACITY_UNAVAILABLE, VALIDATION_FAILED."""
    waiter = lines.find(view, waiter_id)
    known = waiter is not None and not waiter.lease_seconds and waiter.kind == LINES
    if waiter is None or not known or (waiter.line, waiter.scope_id) != (pool.id, request.scope_id):
        text = (
            f"nothing is set aside for {waiter_id!r}: its time is up, it was used or cancelled, or is of another line"
        )
        raise Refused(CAPACITY_UNAVAILABLE, text)
    if waiter.state != lines.SIGNALED or not _fits(view, pool, waiter):
        raise Refused(
            CAPACITY_UNAVAILABLE,
            f"nothing is set aside for {waiter_id!r} yet: it waits in line",
            position=lines.position(view, waiter),
        )
    if request.units not in (None, waiter.units):
        text = f"units: {request.units} are asked for, {waiter.units} are set aside for {waiter_id!r}"
        raise Refused(VALIDATION_FAILED, text)
    return waiter


def _fits(view: View, pool: Pool, waiter: Waiter) -> bool:
    """Whether what was set aside is still there: a lower total may have yet to be worked off."""
    return permits.in_use(view, pool, 0) + waiter.units <= pool.units


@operation(
    "permits.take",
    repeatable=True,
    urgent=True,
    errors=ACQUIRE_ERRORS,
    events=("grant.acquired", "permit.waiter-signaled", "waiter.returned"),
)
def take(context: Context, request: TakeUnits) -> UnitsGranted | UnitsInLine:
    """Fetch the units for a request that stands in line, or give up its place.

    A repeat gets the same answer as long as the units are held.
    """
    pool = permits.find(context, request.permit_id)
    if not request.leave:
        line_probes.confirm(context, request.waiter_id)
    waiter = lines.find(context, request.waiter_id)
    if request.leave:
        return _leave(context, request, pool, waiter)
    scopes.require_active(context, request.scope_id)
    if waiter is not None and (waiter.state == lines.WAITING or not _fits(context, pool, waiter)):
        context.mark_waiting()
        return UnitsInLine(waiter.id, pool.id, request.scope_id, request.units)
    if waiter is not None:
        crowded = plans.crowded(context, waiter.holder, waiter.session)
        if crowded is not None:
            return _leave(context, request, pool, waiter, crowded)
        context.keyed = waiter.keyed
        w = waiter
        begun = pools.begin(context, pool, w.units, w.scope_id, w.holder, w.session, w.lease_seconds, w)
        return _granted(context, begun)
    grant = context.rows(GRANTS).find(BY_WAITER, request.waiter_id)
    if grant is None or grant.pool_id != pool.id or not permits.held_now(context, grant):
        raise _unavailable(context, pool, request.units)
    return _granted(context, grant)


def _leave(
    context: Context, request: TakeUnits, pool: Pool, waiter: Waiter | None, crowded: Refused | None = None
) -> UnitsInLine:
    """Remove the place in line, and refuse as if nobody had stood there.

    crowded: why the caller may not take its turn, if that is why.
    """
    error = scopes.ended(context, scopes.find(context, request.scope_id))
    if error is not None:
        raise Refused(error)
    if waiter is None:
        raise _unavailable(context, pool, request.units)
    lines.leave(context, waiter)
    context.refuse(crowded or _unavailable(context, pool, request.units))
    return UnitsInLine(waiter.id, pool.id, request.scope_id, request.units)


def _granted(context: Context, grant: Grant) -> UnitsGranted:
    context.mark_created()
    lease = grant.lease
    return UnitsGranted(
        grant_id=grant.id,
        permit_id=grant.pool_id,
        scope_id=grant.scope_id,
        token=lease.token,
        generation=lease.generation,
        units=grant.units,
        lease_expires_at=context.lease_text(lease.deadline_ms),
    )


def _unavailable(view: View, pool: Pool, units: int) -> Refused:
    """The refusal of one who cannot have units now: what is free, and when the next ones come free at the latest."""
    waiting, free = permits.in_line(view, pool), permits.available(view, pool, permits.LAPSED_MAX)
    first = next(permits.held(view, pool), None)
    if not waiting and units <= free:
        retry_after_ms = 0
    else:
        retry_after_ms = pools.SIGNAL_MS if first is None else leases.left_ms(view, first.lease)
    line = f", and {waiting} {'stands' if waiting == 1 else 'stand'} in line" if waiting else ""
    return Refused(
        CAPACITY_UNAVAILABLE,
        f"{pool.name!r} has {free} of {pool.units} units free, {units} {'is' if units == 1 else 'are'} asked for{line}",
        retry_after_ms=retry_after_ms,
        unitsTotal=pool.units,
        unitsInUse=permits.in_use(view, pool, permits.LAPSED_MAX),
        unitsAvailable=free,
        waiting=waiting,
    )
