"""Acquiring units of a pool, at once or through its line. The rules are in `pools`, the other calls in `grants`.

Units that are not free, or that others wait for, are CAPACITY_UNAVAILABLE. With `waitMs` the caller stands in the
pool's line for that time. With `waiterId` it takes what was set aside for a place that `permit_waiters` gave it; any
such place for which nothing is set aside is CAPACITY_UNAVAILABLE, for that is what clients go on after.

The answer to the one who acquired is the only way by which a token leaves.

The calls of the API on units that are held: renew them, give them back. The rules are in `pools`.

A lost token is STALE_CLAIM. An ended run refuses renewals; what is held there can still be given back.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Wait, operation
from runstate_statemachine.leasing import leases, wait_queue, waiter_probes
from runstate_statemachine.leasing.wait_queue import Waiter
from runstate_statemachine.leasing.wait_timeout import WaitTtlSeconds, timeout_ms
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.pools.handlers import Units
from runstate_statemachine.primitives.pools.state import BY_WAITER, GRANTS, RELEASED, WAIT_QUEUE_KIND, Grant, Pool
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    CAPACITY_UNAVAILABLE,
    CONCURRENCY_LIMITED,
    DEADLINE_EXCEEDED,
    LEASE_RENEWALS_EXHAUSTED,
    NOT_FOUND,
    SCOPE_CANCELLED,
    STALE_CLAIM,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import (
    LEASE_SECONDS_DEFAULT,
    NULL,
    Id,
    LeaseSeconds,
    Name,
    Payload,
    Request,
    Response,
    Token,
    WaitingResponse,
    WaitMs,
)
from runstate_statemachine.tenancy import agent_limit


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
    ttl_seconds: WaitTtlSeconds | None = None


class TakeUnits(Request, frozen=True):
    waiter_id: Id
    permit_id: Id
    scope_id: Id
    units: Units
    leave: bool


class UnitsGranted(Response, frozen=True):
    """generation: rises with every grant of the pool."""

    grant_id: str
    permit_id: str
    scope_id: str
    token: str
    generation: int
    units: int
    lease_expires_at: str


class UnitsInLine(WaitingResponse, frozen=True):
    waiter_id: str
    permit_id: str
    scope_id: str
    units: int


# ---------------------------------------------------------------------- acquiring


def _topic(answer: Any) -> Any:
    return wait_queue.topic(answer["waiterId"])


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
    scope = runs.require_active(context, request.scope_id)
    pool = pools.find(context, request.permit_id)
    seconds = request.lease_seconds or LEASE_SECONDS_DEFAULT
    holder, session = request.holder, request.holder_session
    if request.waiter_id is not None:
        waiter = _require_signalled(context, request, pool, request.waiter_id)
        agent_limit.require_capacity(context, holder, session)
        grant = pools.begin(context, pool, waiter.units, scope.id, holder, session, seconds, waiter)
        return _grant_response(context, grant)
    units = request.units or 1
    pools.require_within_total(pool, units)
    taken = pools.take(context, pool, units, scope.id, holder, session, seconds)
    if taken is not None:
        return _grant_response(context, taken)
    if not request.wait_ms:
        raise _unavailable_error(context, pool, units)
    waiter = wait_queue.join(
        context,
        WAIT_QUEUE_KIND,
        pool.id,
        scope_id=scope.id,
        holder=holder,
        session=session,
        wait_ms=timeout_ms(context, request.wait_ms, request.ttl_seconds),
        units=units,
        lease_seconds=seconds,
    )
    context.mark_waiting()
    return UnitsInLine(waiter.id, pool.id, scope.id, units)


def _require_signalled(view: View, request: AcquireUnits, pool: Pool, waiter_id: str) -> Waiter:
    """The place of the request, if units are set aside for it. Raises CAPACITY_UNAVAILABLE, VALIDATION_FAILED."""
    waiter = wait_queue.find(view, waiter_id)
    known = waiter is not None and not waiter.lease_seconds and waiter.kind == WAIT_QUEUE_KIND
    if waiter is None or not known or (waiter.line, waiter.scope_id) != (pool.id, request.scope_id):
        text = (
            f"nothing is set aside for {waiter_id!r}: its time is up, it was used or cancelled, or is of another line"
        )
        raise ApiError(CAPACITY_UNAVAILABLE, text)
    if waiter.state != wait_queue.SIGNALED or not _fits(view, pool, waiter):
        raise ApiError(
            CAPACITY_UNAVAILABLE,
            f"nothing is set aside for {waiter_id!r} yet: it waits in line",
            position=wait_queue.position(view, waiter),
        )
    if request.units not in (None, waiter.units):
        text = f"units: {request.units} are asked for, {waiter.units} are set aside for {waiter_id!r}"
        raise ApiError(VALIDATION_FAILED, text)
    return waiter


def _fits(view: View, pool: Pool, waiter: Waiter) -> bool:
    """Whether what was set aside is still there: a lower total may have yet to be worked off."""
    return pools.in_use(view, pool, 0) + waiter.units <= pool.units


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
    pool = pools.find(context, request.permit_id)
    if not request.leave:
        waiter_probes.confirm(context, request.waiter_id)
    waiter = wait_queue.find(context, request.waiter_id)
    if request.leave:
        return _leave(context, request, pool, waiter)
    runs.require_active(context, request.scope_id)
    if waiter is not None and (waiter.state == wait_queue.WAITING or not _fits(context, pool, waiter)):
        context.mark_waiting()
        return UnitsInLine(waiter.id, pool.id, request.scope_id, request.units)
    if waiter is not None:
        crowded = agent_limit.limit_error(context, waiter.holder, waiter.session)
        if crowded is not None:
            return _leave(context, request, pool, waiter, crowded)
        context.keyed = waiter.keyed
        w = waiter
        begun = pools.begin(context, pool, w.units, w.scope_id, w.holder, w.session, w.lease_seconds, w)
        return _grant_response(context, begun)
    grant = context.rows(GRANTS).find(BY_WAITER, request.waiter_id)
    if grant is None or grant.pool_id != pool.id or not pools.is_held(context, grant):
        raise _unavailable_error(context, pool, request.units)
    return _grant_response(context, grant)


def _leave(
    context: Context, request: TakeUnits, pool: Pool, waiter: Waiter | None, crowded: ApiError | None = None
) -> UnitsInLine:
    """Remove the place in line, and refuse as if nobody had stood there.

    crowded: why the caller may not take its turn, if that is why.
    """
    error = runs.ended(context, runs.find(context, request.scope_id))
    if error is not None:
        raise ApiError(error)
    if waiter is None:
        raise _unavailable_error(context, pool, request.units)
    wait_queue.leave(context, waiter)
    context.fail_without_undo(crowded or _unavailable_error(context, pool, request.units))
    return UnitsInLine(waiter.id, pool.id, request.scope_id, request.units)


def _grant_response(context: Context, grant: Grant) -> UnitsGranted:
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


def _unavailable_error(view: View, pool: Pool, units: int) -> ApiError:
    """The refusal of one who cannot have units now: what is free, and when the next ones come free at the latest."""
    waiting, free = pools.waiter_count(view, pool), pools.available(view, pool, pools.EXPIRED_SCAN_MAX)
    first = next(pools.live_grants(view, pool), None)
    if not waiting and units <= free:
        retry_after_ms = 0
    else:
        retry_after_ms = pools.SIGNAL_MS if first is None else leases.left_ms(view, first.lease)
    line = f", and {waiting} {'stands' if waiting == 1 else 'stand'} in line" if waiting else ""
    return ApiError(
        CAPACITY_UNAVAILABLE,
        f"{pool.name!r} has {free} of {pool.units} units free, {units} {'is' if units == 1 else 'are'} asked for{line}",
        retry_after_ms=retry_after_ms,
        unitsTotal=pool.units,
        unitsInUse=pools.in_use(view, pool, pools.EXPIRED_SCAN_MAX),
        unitsAvailable=free,
        waiting=waiting,
    )


class RenewGrant(Request, frozen=True):
    """lease_seconds: from now on; as many as were last asked for when absent."""

    grant_id: Id
    token: Token
    lease_seconds: LeaseSeconds | None = None


class ReleaseGrant(Request, frozen=True):
    """observation: told with the event of the release."""

    grant_id: Id
    token: Token
    observation: Payload = NULL


class GrantRenewed(Response, frozen=True):
    lease_expires_at: str
    generation: int


class GrantReleased(Response, frozen=True):
    released: bool


@operation(
    "grants.renew",
    "POST /grants/{grantId}/renew",
    repeatable=True,
    urgent=True,
    errors=(STALE_CLAIM, SCOPE_CANCELLED, DEADLINE_EXCEEDED, LEASE_RENEWALS_EXHAUSTED),
)
def renew(context: Context, request: RenewGrant) -> GrantRenewed:
    """Keep holding units. Refused once the run has ended."""
    grant = _find_by_token(context, request.grant_id, request.token)
    if not pools.is_held(context, grant):
        raise leases.stale()
    runs.require_active(context, grant.scope_id)
    lease = leases.renewed(context, grant.lease, request.lease_seconds)
    pools.renew(context, grant, lease)
    return GrantRenewed(context.lease_text(lease.deadline_ms), lease.generation)


@operation(
    "grants.release",
    "POST /grants/{grantId}/release",
    repeatable=True,
    urgent=True,
    errors=(STALE_CLAIM,),
    events=("grant.released", "permit.waiter-signaled"),
)
def release(context: Context, request: ReleaseGrant) -> GrantReleased:
    """Give units back. The repeat of one's own release is answered the same, for five minutes."""
    grant = _find_by_token(context, request.grant_id, request.token)
    observation = None if request.observation == NULL else bytes(request.observation)
    said = blake2b(observation or b"", digest_size=16).digest()
    if grant.state == RELEASED and grant.returned == said:
        return GrantReleased(released=True)
    if not pools.is_held(context, grant):
        raise leases.stale()
    pools.end(context, grant, RELEASED, leases.observation_fields(observation), said)
    return GrantReleased(released=True)


def _find_by_token(view: View, grant_id: str, token: str) -> Grant:
    """The grant, if the token was ever its own; whether it still holds is not yet said. Raises STALE_CLAIM."""
    grant = view.rows(GRANTS).get(grant_id)
    if grant is None or grant.space != view.space or grant.lease.token != token:
        raise leases.stale()
    return grant
