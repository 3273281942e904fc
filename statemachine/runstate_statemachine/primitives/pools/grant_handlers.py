"""Operations on grants: acquire, renew and release units of a pool.

Acquiring fails with CAPACITY_UNAVAILABLE if too few units are free or the pool has waiters. With `waitMs`, the request
joins the wait queue instead. With `waiterId`, it takes the units reserved for a waiter that `waiter_handlers` created.
Any waiter without reserved units gets CAPACITY_UNAVAILABLE, because that is the code that clients recover from.

Only the response to a successful acquire contains the token. A stale token fails with STALE_CLAIM. After a run ends,
its grants can be released but not renewed.
"""

from hashlib import blake2b
from typing import Any

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, Wait, operation
from runstate_statemachine.leasing import keyed, leases, wait_queue, waiter_probes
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
    LimitKey,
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
    """Acquire units of a pool.

    Attributes:
        units: Defaults to 1, or to the units reserved for `waiter_id`.
        waiter_id: A signalled waiter whose reserved units to take.
        wait_ms: How long to wait for free units, at most 30,000. Ignored with `waiter_id`.
        ttl_seconds: How long to keep the queue position across requests with the same idempotency key.
        task_id: The task whose handler is asking. Its status then shows a wait.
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
    key: LimitKey | None = None
    task_id: Id | None = None


class TakeUnits(Request, frozen=True):
    waiter_id: Id
    permit_id: Id
    scope_id: Id
    units: Units
    leave: bool


class UnitsGranted(Response, frozen=True):
    """A grant of units. `generation` increases with every grant from the pool."""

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


def _topic(response: Any) -> Any:
    return wait_queue.topic(response["waiterId"])


def _resume(response: Any, leave: bool) -> TakeUnits:
    return TakeUnits(
        waiter_id=response["waiterId"],
        permit_id=response["permitId"],
        scope_id=response["scopeId"],
        units=response["units"],
        leave=leave,
    )


ACQUIRE_ERRORS = (NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, CAPACITY_UNAVAILABLE, CONCURRENCY_LIMITED)
ACQUIRE_EVENTS = ("grant.acquired", "grant.lapsed", "waiter.joined")


@operation(
    "permits.acquire",
    "POST /permits/{permitId}/acquire",
    drains=True,
    audit=Audit.NONE,
    statuses=(201,),
    errors=ACQUIRE_ERRORS,
    events=ACQUIRE_EVENTS,
    wait=Wait(take="permits.take", topic=_topic, resume=_resume),
    confirms_waiter=True,
    later_fields=keyed.LATER_FIELDS | {"task_id": 8},
)
def acquire(context: Context, request: AcquireUnits) -> UnitsGranted | UnitsInLine:
    """Acquire units of a pool.

    With `waitMs`, the request joins the pool's FIFO wait queue if it cannot be granted immediately. With `waiterId`, it
    takes the units reserved for that waiter. Fails with CAPACITY_UNAVAILABLE if too few units are free, other clients
    are waiting, or no units are reserved for the waiter.
    """
    run = runs.require_active(context, request.scope_id)
    pool = pools.for_key(context, pools.find(context, request.permit_id), request.key)
    seconds = request.lease_seconds or LEASE_SECONDS_DEFAULT
    holder, session = request.holder, request.holder_session
    if request.waiter_id is not None:
        waiter = _require_signalled(context, request, pool, request.waiter_id)
        agent_limit.require_capacity(context, holder, session)
        grant = pools.begin(context, pool, waiter.units, run.id, holder, session, seconds, waiter)
        return _grant_response(context, grant)
    units = request.units or 1
    pools.require_within_total(pool, units)
    taken = pools.take(context, pool, units, run.id, holder, session, seconds)
    if taken is not None:
        return _grant_response(context, taken)
    if not request.wait_ms:
        raise _unavailable_error(context, pool, units)
    waiter = wait_queue.join(
        context,
        WAIT_QUEUE_KIND,
        pool.id,
        scope_id=run.id,
        holder=holder,
        session=session,
        wait_ms=timeout_ms(context, request.wait_ms, request.ttl_seconds),
        units=units,
        lease_seconds=seconds,
        task_id=request.task_id,
    )
    context.mark_waiting()
    return UnitsInLine(waiter.id, pool.id, run.id, units)


def _require_signalled(view: View, request: AcquireUnits, pool: Pool, waiter_id: str) -> Waiter:
    """Return the request's waiter if units are reserved for it. Raises CAPACITY_UNAVAILABLE or VALIDATION_FAILED."""
    waiter = wait_queue.find(view, waiter_id)
    known = waiter is not None and not waiter.lease_seconds and waiter.kind == WAIT_QUEUE_KIND
    if waiter is None or not known or (waiter.line, waiter.scope_id) != (pool.id, request.scope_id):
        text = (
            f"no units are reserved for waiter {waiter_id!r}: it expired, was used or cancelled, "
            "or belongs to another pool or run; join the wait queue again"
        )
        raise ApiError(CAPACITY_UNAVAILABLE, text)
    if waiter.state != wait_queue.SIGNALED or not _fits(view, pool, waiter):
        raise ApiError(
            CAPACITY_UNAVAILABLE,
            f"no units are reserved for waiter {waiter_id!r} yet; retry when its state is SIGNALED",
            position=wait_queue.position(view, waiter),
        )
    if request.units not in (None, waiter.units):
        text = f"units: must be {waiter.units}, the number reserved for waiter {waiter_id!r}, not {request.units}"
        raise ApiError(VALIDATION_FAILED, text)
    return waiter


def _fits(view: View, pool: Pool, waiter: Waiter) -> bool:
    """Return whether the waiter's reserved units still fit. A lowered total may not have been fully applied yet."""
    return pools.in_use(view, pool, 0) + waiter.units <= pool.units


@operation(
    "permits.take",
    idempotent=True,
    urgent=True,
    errors=ACQUIRE_ERRORS,
    events=("grant.acquired", "permit.waiter-signaled", "waiter.returned"),
)
def take(context: Context, request: TakeUnits) -> UnitsGranted | UnitsInLine:
    """Fetch the grant for a waiting acquire request, or remove the request from the wait queue.

    A retry returns the same response as long as the units are held.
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
        limit_error = agent_limit.limit_error(context, waiter.holder, waiter.session)
        if limit_error is not None:
            return _leave(context, request, pool, waiter, limit_error)
        context.keyed = waiter.keyed
        w = waiter
        granted = pools.begin(context, pool, w.units, w.scope_id, w.holder, w.session, w.lease_seconds, w)
        return _grant_response(context, granted)
    grant = context.rows(GRANTS).find(BY_WAITER, request.waiter_id)
    if grant is None or grant.pool_id != pool.id or not pools.is_held(context, grant):
        raise _unavailable_error(context, pool, request.units)
    return _grant_response(context, grant)


def _leave(
    context: Context, request: TakeUnits, pool: Pool, waiter: Waiter | None, limit_error: ApiError | None = None
) -> UnitsInLine:
    """Remove the waiter, and fail with the error that the request would have received without waiting.

    `limit_error` replaces that error if the plan's agent limit prevents the waiter from taking its units.
    """
    error = runs.ended(context, runs.find(context, request.scope_id))
    if error is not None:
        raise ApiError(error)
    if waiter is None:
        raise _unavailable_error(context, pool, request.units)
    wait_queue.leave(context, waiter)
    context.fail_without_undo(limit_error or _unavailable_error(context, pool, request.units))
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
    """Build the CAPACITY_UNAVAILABLE error, with the pool's usage and a retry hint based on the next lease expiry."""
    waiting, free = pools.waiter_count(view, pool), pools.available(view, pool, pools.EXPIRED_SCAN_MAX)
    first = next(pools.live_grants(view, pool), None)
    if not waiting and units <= free:
        retry_after_ms = 0
    else:
        retry_after_ms = pools.SIGNAL_MS if first is None else leases.left_ms(view, first.lease)
    suffix = f", {waiting} in the wait queue" if waiting else ""
    return ApiError(
        CAPACITY_UNAVAILABLE,
        f"pool {pool.name!r} has {free} of {pool.units} units free, {units} needed{suffix}",
        retry_after_ms=retry_after_ms,
        unitsTotal=pool.units,
        unitsInUse=pools.in_use(view, pool, pools.EXPIRED_SCAN_MAX),
        unitsAvailable=free,
        waiting=waiting,
    )


class RenewGrant(Request, frozen=True):
    """Renew a grant for `lease_seconds` from now, by default for the last requested duration."""

    grant_id: Id
    token: Token
    lease_seconds: LeaseSeconds | None = None


class ReleaseGrant(Request, frozen=True):
    """Release a grant. `observation` is included in the `grant.released` event."""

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
    idempotent=True,
    urgent=True,
    renews=lambda view, request: _find_by_token(view, request.grant_id, request.token).lease,
    audit=Audit.NONE,
    errors=(STALE_CLAIM, SCOPE_CANCELLED, DEADLINE_EXCEEDED, LEASE_RENEWALS_EXHAUSTED),
)
def renew(context: Context, request: RenewGrant) -> GrantRenewed:
    """Renew the lease of a grant. Fails once the run has ended."""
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
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM,),
    events=("grant.released", "permit.waiter-signaled"),
)
def release(context: Context, request: ReleaseGrant) -> GrantReleased:
    """Release the units of a grant. A retry succeeds for five minutes."""
    grant = _find_by_token(context, request.grant_id, request.token)
    observation = None if request.observation == NULL else bytes(request.observation)
    digest = blake2b(observation or b"", digest_size=16).digest()
    if grant.state == RELEASED and grant.returned == digest:
        return GrantReleased(released=True)
    if not pools.is_held(context, grant):
        raise leases.stale()
    pools.end(context, grant, RELEASED, leases.observation_fields(observation), digest)
    return GrantReleased(released=True)


def _find_by_token(view: View, grant_id: str, token: str) -> Grant:
    """Return the grant if the token belongs to it, even if the grant has ended. Raises STALE_CLAIM."""
    grant = view.rows(GRANTS).get(grant_id)
    if grant is None or not runs.is_visible(view, grant) or grant.lease.token != token:
        raise leases.stale()
    return grant
