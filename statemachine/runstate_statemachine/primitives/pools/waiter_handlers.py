"""Operations and queries on standalone pool waiters: join the wait queue, get, cancel and confirm.

Such a waiter outlives the request that created it. It becomes SIGNALED when units are reserved for it, and a client
that knows its ID must then acquire them within ten seconds. It becomes EXPIRED if that does not happen, or if its TTL
passes first. Its outcome can be read for an hour.
"""

from collections.abc import Sequence
from typing import Annotated, Literal, TypeAlias

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation, query
from runstate_statemachine.leasing import wait_queue, waiter_probes
from runstate_statemachine.leasing.wait_queue import WAITERS, WAITING, Waiter
from runstate_statemachine.leasing.waiter_outcomes import CANCELLED, WaiterOutcome
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.pools.handlers import Units
from runstate_statemachine.primitives.pools.state import WAIT_QUEUE_KIND
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import DEADLINE_EXCEEDED, NOT_FOUND, SCOPE_CANCELLED, ApiError
from runstate_statemachine.schema.types import Id, Name, Request, Response, WaitMs, time_text
from runstate_statemachine.store.tables import Topic

TTL_SECONDS_DEFAULT = 3600
State: TypeAlias = Literal["WAITING", "SIGNALED", "ACQUIRED", "EXPIRED", "CANCELLED"]


class JoinWaitQueue(Request, frozen=True):
    """Join a pool's wait queue for up to `ttl_seconds`."""

    permit_id: Id
    scope_id: Id
    units: Units
    holder: Name
    ttl_seconds: Annotated[int, Meta(ge=5, le=3600)] = TTL_SECONDS_DEFAULT


class GetWaiter(Request, frozen=True):
    """Read a waiter, waiting up to `wait_ms` while it is WAITING."""

    waiter_id: Id
    wait_ms: WaitMs = 0


class CancelWaiter(Request, frozen=True):
    waiter_id: Id


class ConfirmWaiter(Request, frozen=True):
    waiter_id: Id


class PermitWaiterView(Response, frozen=True):
    """A waiter in a pool's wait queue.

    - `position`: 1 for the first waiter, 0 once the waiter has left the queue.
    - `expiresAt`: When the waiter expires unless its state changes first. Absent once it has ended.
    - `grantId`: The grant that an ACQUIRED waiter received.
    """

    waiter_id: str
    permit_id: str
    scope_id: str
    state: State
    units: int
    holder: str
    position: int
    since: str
    expires_at: str | UnsetType = UNSET
    grant_id: str | UnsetType = UNSET


@operation(
    "permits.wait",
    "POST /permits/{permitId}/wait",
    drains=True,
    audit=Audit.NONE,
    statuses=(201,),
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("waiter.joined", "permit.waiter-signaled", "grant.lapsed"),
)
def wait(context: Context, request: JoinWaitQueue) -> PermitWaiterView:
    """Join a pool's wait queue.

    The waiter is SIGNALED immediately if the units are free and no other waiter is ahead of it.
    """
    run = runs.require_active(context, request.scope_id)
    pool = pools.find(context, request.permit_id)
    pools.require_within_total(pool, request.units)
    if not pools.has_waiters(context, pool):
        pools.sweep_expired(context, pool, request.units)
    joined = wait_queue.join(
        context,
        WAIT_QUEUE_KIND,
        pool.id,
        scope_id=run.id,
        holder=request.holder,
        session="",
        wait_ms=request.ttl_seconds * 1000,
        units=request.units,
    )
    pools.signal_waiters(context, pool.id)
    context.mark_created()
    return _waiting_view(context, context.rows(WAITERS)[joined.id])


def _topics(view: View, request: GetWaiter) -> Sequence[Topic]:
    waiter = wait_queue.find(view, request.waiter_id)
    above = [] if waiter is None else runs.lineage_topics(view, waiter.scope_id)
    return [wait_queue.topic(request.waiter_id), *above]


@query(
    "permit-waiters.get",
    "GET /permit-waiters/{waiterId}",
    errors=(NOT_FOUND,),
    topics=_topics,
    settled=lambda response: response.state != WAITING,
    confirms_waiter=True,
)
def get(view: View, request: GetWaiter) -> PermitWaiterView:
    """Get the state of a pool waiter. With `waitMs`, waits while it is WAITING."""
    return _find(view, request.waiter_id)


@operation(
    "permit-waiters.cancel",
    "POST /permit-waiters/{waiterId}/cancel",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND,),
    events=("permit.waiter-signaled",),
)
def cancel(context: Context, request: CancelWaiter) -> PermitWaiterView:
    """Cancel a pool waiter and free any units reserved for it. A waiter that has ended is unchanged."""
    waiter = wait_queue.find(context, request.waiter_id)
    if waiter is not None and _is_standalone(waiter):
        wait_queue.leave(context, waiter, CANCELLED)
    return _find(context, request.waiter_id)


@operation(
    "permit-waiters.confirm",
    idempotent=True,
    urgent=True,
    since=2,
    events=("permit.waiter-signaled", "waiter.returned"),
)
def confirm(context: Context, request: ConfirmWaiter) -> PermitWaiterView:
    """Record that a client still polls this waiter. A node proposes it only for a probed or absent waiter."""
    waiter_probes.confirm(context, _find(context, request.waiter_id).waiter_id)
    return _find(context, request.waiter_id)


def _is_standalone(waiter: Waiter) -> bool:
    """Return whether the waiter was created by `permits.wait`, rather than by a waiting acquire request."""
    return waiter.kind == WAIT_QUEUE_KIND and not waiter.lease_seconds


def _find(view: View, waiter_id: str) -> PermitWaiterView:
    waiter = wait_queue.find(view, waiter_id)
    if waiter is not None and _is_standalone(waiter):
        return _waiting_view(view, waiter)
    ended = wait_queue.ended(view, waiter_id)
    if ended is None or ended.kind != WAIT_QUEUE_KIND:
        raise ApiError(NOT_FOUND, f"there is no pool waiter {waiter_id!r} in this space")
    return _outcome_view(ended)


def _waiting_view(view: View, waiter: Waiter) -> PermitWaiterView:
    return PermitWaiterView(
        waiter_id=waiter.id,
        permit_id=waiter.line,
        scope_id=waiter.scope_id,
        state="SIGNALED" if waiter.state == wait_queue.SIGNALED else "WAITING",
        units=waiter.units,
        holder=waiter.holder,
        position=wait_queue.position(view, waiter),
        since=time_text(waiter.since_ms),
        expires_at=view.lease_text(waiter.due_ms),
    )


def _outcome_view(ended: WaiterOutcome) -> PermitWaiterView:
    return PermitWaiterView(
        waiter_id=ended.id,
        permit_id=ended.line,
        scope_id=ended.scope_id,
        state=ended.state,  # type: ignore[arg-type]
        units=ended.units,
        holder=ended.holder,
        position=0,
        since=time_text(ended.since_ms),
        grant_id=ended.result or UNSET,
    )
