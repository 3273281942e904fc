"""Operations and queries on claims: acquire, renew, release, revoke, verify and list.

A claim is not re-entrant, and a new request never overtakes the wait queue. Only the response to a successful acquire
contains the token. A stale token fails with STALE_CLAIM everywhere except in `verify`, which reports it as invalid.
After a run ends, its claims can be released but not renewed.
"""

from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import ADMIN, Audit, Wait, operation, query
from runstate_statemachine.leasing import leases, wait_queue, waiter_probes
from runstate_statemachine.leasing.wait_queue import Waiter
from runstate_statemachine.leasing.wait_timeout import WaitTtlSeconds, timeout_ms
from runstate_statemachine.primitives.claims import state as claims
from runstate_statemachine.primitives.claims.state import (
    CLAIMS,
    HELD,
    HELD_IN_RUN,
    LAPSED,
    RELEASED,
    REVOKED,
    TAKE_TIMEOUT_MS,
    WAIT_QUEUE_KIND,
    Claim,
)
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    CLAIM_HELD,
    CONCURRENCY_LIMITED,
    CONFLICT,
    DEADLINE_EXCEEDED,
    LEASE_RENEWALS_EXHAUSTED,
    NOT_FOUND,
    SCOPE_CANCELLED,
    STALE_CLAIM,
    ApiError,
)
from runstate_statemachine.schema.types import (
    COUNT_MAX,
    LEASE_SECONDS_DEFAULT,
    LIST_LIMIT_DEFAULT,
    NULL,
    Cursor,
    Id,
    Key,
    LeaseSeconds,
    Limit,
    Name,
    Payload,
    Request,
    Response,
    Text,
    Token,
    WaitingResponse,
    WaitMs,
    time_text,
)
from runstate_statemachine.store.pagination import page
from runstate_statemachine.tenancy import agent_limit


class AcquireClaim(Request, frozen=True):
    """Acquire a claim.

    Attributes:
        wait_ms: How long to wait if the key is held, at most 30,000.
        ttl_seconds: How long to keep the queue position across requests with the same idempotency key.
    """

    key: Key
    scope_id: Id
    holder: Name
    holder_session: Name
    lease_seconds: LeaseSeconds | None = None
    wait_ms: WaitMs = 0
    ttl_seconds: WaitTtlSeconds | None = None


class TakeClaim(Request, frozen=True):
    waiter_id: Id
    scope_id: Id
    key: Key
    leave: bool


class ClaimGranted(Response, frozen=True):
    claim_id: str
    key: str
    scope_id: str
    token: str
    generation: int
    lease_expires_at: str


class ClaimInLine(WaitingResponse, frozen=True):
    waiter_id: str
    scope_id: str
    key: str


# ---------------------------------------------------------------------- acquiring


def _topic(response: Any) -> Any:
    return wait_queue.topic(response["waiterId"])


def _resume(response: Any, leave: bool) -> TakeClaim:
    return TakeClaim(waiter_id=response["waiterId"], scope_id=response["scopeId"], key=response["key"], leave=leave)


ACQUIRE_ERRORS = (NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, CLAIM_HELD, CONCURRENCY_LIMITED)
ACQUIRE_EVENTS = ("claim.acquired", "claim.lapsed", "waiter.joined")


@operation(
    "claims.acquire",
    "POST /claims",
    drains=False,
    audit=Audit.NONE,
    statuses=(201,),
    errors=ACQUIRE_ERRORS,
    events=ACQUIRE_EVENTS,
    wait=Wait(take="claims.take", topic=_topic, resume=_resume),
)
def acquire(context: Context, request: AcquireClaim) -> ClaimGranted | ClaimInLine:
    """Acquire a claim on a key in a run.

    With `waitMs`, the request joins the key's FIFO wait queue if the key is held. Fails with CLAIM_HELD if the key has
    an owner, even one with the same holder and session. The error's `details` name the owner and its lease expiry.
    """
    run = runs.require_active(context, request.scope_id)
    claim = context.rows(CLAIMS).get((run.id, request.key))
    seconds = request.lease_seconds or LEASE_SECONDS_DEFAULT
    if claim is None:
        generation = runs.first_generation(run)
    elif _is_free(context, claim):
        claim = claims.expire_if_held(context, claim)
        generation = claim.lease.generation + 1
    elif request.wait_ms:
        return _join(context, request, seconds)
    else:
        raise _held_error(context, claim)
    agent_limit.require_capacity(context, request.holder, request.holder_session)
    lease = leases.grant(context, run.id, generation, request.holder, request.holder_session, seconds)
    return _grant_response(context, claims.begin(context, run.id, request.key, lease, claim))


def _is_free(context: Context, claim: Claim) -> bool:
    """Return whether a new request can acquire the key: it has no owner and no waiters."""
    if claim.state == HELD and leases.live(context, claim.lease):
        return False
    return wait_queue.head(context, WAIT_QUEUE_KIND, claims.wait_queue_id(claim.scope_id, claim.key)) is None


def _join(context: Context, request: AcquireClaim, seconds: int) -> ClaimInLine:
    waiter = wait_queue.join(
        context,
        WAIT_QUEUE_KIND,
        claims.wait_queue_id(request.scope_id, request.key),
        scope_id=request.scope_id,
        holder=request.holder,
        session=request.holder_session,
        wait_ms=timeout_ms(context, request.wait_ms, request.ttl_seconds),
        lease_seconds=seconds,
    )
    context.mark_waiting()
    return ClaimInLine(waiter_id=waiter.id, scope_id=request.scope_id, key=request.key)


@operation(
    "claims.take",
    idempotent=True,
    urgent=True,
    errors=ACQUIRE_ERRORS,
    events=(*ACQUIRE_EVENTS, "claim.released", "waiter.returned"),
)
def take(context: Context, request: TakeClaim) -> ClaimGranted | ClaimInLine:
    """Fetch the token for a waiting acquire request, or remove the request from the wait queue.

    A retry returns the same response as long as that waiter owns the key.
    """
    if not request.leave:
        waiter_probes.confirm(context, request.waiter_id)
    claim = context.rows(CLAIMS).get((request.scope_id, request.key))
    waiter = wait_queue.find(context, request.waiter_id)
    if request.leave:
        return _leave(context, request, claim, waiter)
    runs.require_active(context, request.scope_id)
    if waiter is not None and waiter.state == wait_queue.WAITING:
        context.mark_waiting()
        return ClaimInLine(waiter_id=waiter.id, scope_id=request.scope_id, key=request.key)
    if claim is None or claim.waiter != request.waiter_id or not claims.is_owned(context, claim):
        raise _held_error(context, claim)
    if waiter is not None:
        limit_error = agent_limit.limit_error(context, waiter.holder, waiter.session)
        if limit_error is not None:
            return _leave(context, request, claim, waiter, limit_error)
        context.keyed = waiter.keyed
        wait_queue.serve(context, waiter)
        lease = leases.extended(context, claim.lease, claim.lease.seconds)
        claim = msgspec.structs.replace(claim, lease=lease)
        context.rows(CLAIMS).put(claim)
    return _grant_response(context, claim)


def _leave(
    context: Context,
    request: TakeClaim,
    claim: Claim | None,
    waiter: Waiter | None,
    limit_error: ApiError | None = None,
) -> ClaimInLine:
    """Remove the waiter, and fail with the error that the request would have received without waiting.

    `limit_error` replaces that error if the plan's agent limit prevents the waiter from taking the claim.
    """
    error = runs.ended(context, runs.find(context, request.scope_id))
    if error is not None:
        raise ApiError(error)
    if waiter is None:
        raise _held_error(context, claim)
    if waiter.state != wait_queue.SIGNALED:
        wait_queue.leave(context, waiter)
    else:
        assert claim is not None, request
        claim = claims.end(context, claim, RELEASED, {})
    context.fail_without_undo(limit_error or _held_error(context, claim))
    return ClaimInLine(waiter_id=waiter.id, scope_id=request.scope_id, key=request.key)


def _grant_response(context: Context, claim: Claim) -> ClaimGranted:
    context.mark_created()
    lease = claim.lease
    return ClaimGranted(
        claim.id, claim.key, claim.scope_id, lease.token, lease.generation, context.lease_text(lease.deadline_ms)
    )


def _held_error(context: Context, claim: Claim | None) -> ApiError:
    """Build the CLAIM_HELD error, which names the current or next owner."""
    if claim is not None and claims.is_owned(context, claim):
        lease = claim.lease
        return ApiError(
            CLAIM_HELD,
            f"{claim.key!r} is held by {lease.holder!r}",
            retry_after_ms=leases.left_ms(context, lease),
            holder=lease.holder,
            generation=lease.generation,
            leaseExpiresAt=context.lease_text(lease.deadline_ms),
        )
    head = (
        None
        if claim is None
        else wait_queue.head(context, WAIT_QUEUE_KIND, claims.wait_queue_id(claim.scope_id, claim.key))
    )
    if claim is None or head is None:
        return ApiError(CLAIM_HELD, "the wait ended without acquiring the claim; retry the request", retry_after_ms=0)
    return ApiError(
        CLAIM_HELD,
        f"{claim.key!r} is about to be held by {head.holder!r}, the first waiter",
        retry_after_ms=TAKE_TIMEOUT_MS,
        holder=head.holder,
        generation=leases.unused_generation(context, claim.lease.generation + 1),
        leaseExpiresAt=context.lease_text(context.lease_now_ms + TAKE_TIMEOUT_MS),
    )


class RenewClaim(Request, frozen=True):
    """Renew a claim for `lease_seconds` from now, by default for the last requested duration."""

    key: Key
    token: Token
    lease_seconds: LeaseSeconds | None = None


class ReleaseClaim(Request, frozen=True):
    """Release a claim. `observation` is a note for later owners, shown in events and queries."""

    key: Key
    token: Token
    observation: Payload = NULL


class RevokeClaim(Request, frozen=True):
    """Revoke a claim. If `generation` is given, only the owner with that generation is revoked."""

    key: Key
    scope_id: Id
    reason: Text | None = None
    generation: Annotated[int, Meta(ge=1, le=COUNT_MAX)] | None = None


class VerifyClaim(Request, frozen=True):
    key: Key
    token: Token


class ListClaims(Request, frozen=True):
    scope_id: Id
    key: Key | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class ClaimRenewed(Response, frozen=True):
    lease_expires_at: str
    generation: int


class ClaimReleased(Response, frozen=True):
    released: bool


class ClaimRevoked(Response, frozen=True):
    revoked: bool


class ClaimVerified(Response, frozen=True):
    valid: bool
    generation: int | UnsetType = UNSET
    lease_expires_at: str | UnsetType = UNSET


class ClaimView(Response, frozen=True):
    """A claim and its current or last owner.

    - `state`: HELD, or how the last ownership ended: RELEASED, LAPSED (the lease expired) or REVOKED.
    - `leaseSeconds`: The lease duration after each renewal.
    - `observation`: The value passed with the last release, if any.
    - `waiting`: The number of waiters.
    """

    claim_id: str
    key: str
    scope_id: str
    state: str
    holder: str
    holder_session: str
    generation: int
    acquired_at: str
    lease_expires_at: str | None
    lease_seconds: int
    waiting: int
    observation: Raw | UnsetType = UNSET


class Claims(Response, frozen=True):
    claims: list[ClaimView]
    next_cursor: str | None


def _lease_to_renew(view: View, request: RenewClaim) -> leases.Lease | None:
    claim = claims.find_by_token(view, request.key, request.token)
    return None if claim is None else claim.lease


@operation(
    "claims.renew",
    "POST /claims/{key}/renew",
    idempotent=True,
    urgent=True,
    renews=_lease_to_renew,
    audit=Audit.NONE,
    errors=(STALE_CLAIM, SCOPE_CANCELLED, DEADLINE_EXCEEDED, LEASE_RENEWALS_EXHAUSTED),
)
def renew(context: Context, request: RenewClaim) -> ClaimRenewed:
    """Renew the lease of a claim. Fails once the run has ended."""
    claim = claims.find_by_token(context, request.key, request.token)
    if claim is None:
        raise leases.stale()
    _require_current(context, claim, request.token)
    runs.require_active(context, claim.scope_id)
    lease = leases.renewed(context, claim.lease, request.lease_seconds)
    context.rows(CLAIMS).put(msgspec.structs.replace(claim, lease=lease))
    return ClaimRenewed(context.lease_text(lease.deadline_ms), lease.generation)


@operation(
    "claims.release",
    "POST /claims/{key}/release",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM,),
    events=("claim.released", "claim.acquired"),
)
def release(context: Context, request: ReleaseClaim) -> ClaimReleased:
    """Release a claim. A retry succeeds for five minutes, or until the key has a new owner."""
    claim = claims.find_by_token(context, request.key, request.token)
    observation = None if request.observation == NULL else bytes(request.observation)
    if claim is None:
        raise leases.stale()
    if claim.state == RELEASED and claim.lease.token == request.token and claim.observation == observation:
        return ClaimReleased(released=True)
    _require_current(context, claim, request.token)
    claims.end(context, claim, RELEASED, leases.observation_fields(observation), observation)
    return ClaimReleased(released=True)


def _require_current(context: Context, claim: Claim, token: str) -> None:
    if claim.state == REVOKED and claim.lease.token == token:
        raise leases.stale("the claim was revoked")
    if claim.state != HELD:
        raise leases.stale()
    leases.require(context, claim.lease, token)


@operation(
    "claims.revoke",
    "POST /claims/{key}/revoke",
    permissions=ADMIN,
    urgent=True,
    errors=(NOT_FOUND, CONFLICT),
    events=("claim.revoked", "claim.acquired"),
)
def revoke(context: Context, request: RevokeClaim) -> ClaimRevoked:
    """Revoke a claim. The owner's token becomes stale, and the next waiter becomes the owner.

    Fails with CONFLICT if the key has no owner, or if the owner's generation differs from `generation`.
    """
    run = runs.find(context, request.scope_id)
    claim = context.rows(CLAIMS).get((run.id, request.key))
    if claim is None or not claims.is_owned(context, claim):
        raise ApiError(CONFLICT, f"failed to revoke claim {request.key!r}: it has no owner")
    generation = claim.lease.generation
    if request.generation not in (None, generation):
        raise ApiError(
            CONFLICT,
            f"generation: {request.key!r} is owned by generation {generation}, not {request.generation}",
            generation=generation,
            holder=claim.lease.holder,
        )
    claims.end(context, claim, REVOKED, {} if request.reason is None else {"reason": request.reason})
    return ClaimRevoked(revoked=True)


# ---------------------------------------------------------------------- queries


@query("claims.verify", "POST /claims/{key}/verify")
def verify(view: View, request: VerifyClaim) -> ClaimVerified:
    """Check whether a token is the current one for a key.

    An external system can use this to check a token that it receives. A stale token returns `valid: false`, not an
    error.
    """
    claim = claims.find_by_token(view, request.key, request.token)
    if claim is None or not claims.is_owned(view, claim) or claim.lease.token != request.token:
        return ClaimVerified(valid=False)
    return ClaimVerified(True, claim.lease.generation, view.lease_text(claim.lease.deadline_ms))


@query("claims.list", "GET /claims", errors=(NOT_FOUND,))
def list_claims(view: View, request: ListClaims) -> Claims:
    """List the held claims of a run.

    With `key`, returns only that claim, even if it is no longer held, until its record is purged.
    """
    run = runs.find(view, request.scope_id)
    rows = view.rows(CLAIMS)
    if request.key is not None:
        claim = rows.get((run.id, request.key))
        return Claims(claims=[] if claim is None else [_view(view, claim)], next_cursor=None)
    found, cursor = page(
        rows,
        HELD_IN_RUN,
        run.id,
        request.limit,
        request.cursor,
        matches=lambda claim: leases.live(view, claim.lease),
    )
    return Claims(claims=[_view(view, claim) for claim in found], next_cursor=cursor)


def _view(view: View, claim: Claim) -> ClaimView:
    lease, owned = claim.lease, claims.is_owned(view, claim)
    waiter_count = wait_queue.length(view, WAIT_QUEUE_KIND, claims.wait_queue_id(claim.scope_id, claim.key))
    return ClaimView(
        claim_id=claim.id,
        key=claim.key,
        scope_id=claim.scope_id,
        state=LAPSED if claim.state == HELD and not owned else claim.state,
        holder=lease.holder,
        holder_session=lease.session,
        generation=lease.generation,
        acquired_at=time_text(lease.since_ms),
        lease_expires_at=view.lease_text(lease.deadline_ms) if owned else None,
        lease_seconds=lease.seconds,
        waiting=waiter_count
        - (claim.waiter in view.rows(wait_queue.WAITERS)),  # the owner stays in the wait queue until it takes its token
        observation=UNSET if claim.observation is None else Raw(claim.observation),
    )
