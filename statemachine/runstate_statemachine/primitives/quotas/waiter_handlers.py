"""Operations and queries on quota waiters: join the wait queue, get and cancel.

The cluster serves a waiter in the log entry in which its units become available, whether or not its client is
connected. A waiter ends as GRANTED, as EXPIRED if its TTL passes first, or as CANCELLED. It is cancelled by its client,
by the end of its run, or by a lowered limit that it can never fit. Nothing is written while it waits.
"""

from collections.abc import Sequence
from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, Permission, Wait, operation, query
from runstate_statemachine.leasing import keyed, wait_queue
from runstate_statemachine.leasing.wait_queue import Waiter
from runstate_statemachine.leasing.waiter_outcomes import CANCELLED, WaiterOutcome
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas.handlers import CONFIGURE, Units
from runstate_statemachine.primitives.quotas.state import WAIT_QUEUE_KIND
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import DEADLINE_EXCEEDED, NOT_FOUND, SCOPE_CANCELLED, ApiError
from runstate_statemachine.schema.types import Id, LimitKey, Name, Request, Response, WaitingResponse, WaitMs
from runstate_statemachine.store.tables import Topic


class WaitForAllowance(Request, frozen=True):
    """Wait for units of a quota.

    Attributes:
        ttl_seconds: How long the waiter stays in the wait queue.
        wait_ms: How long this request waits for an outcome before it responds.
        task_id: The task whose handler is asking. Its status then shows a wait.
    """

    allowance_id: Id
    scope_id: Id
    units: Units
    holder: Name
    ttl_seconds: Annotated[int, Meta(ge=5, le=3600)]
    wait_ms: WaitMs = 0
    key: LimitKey | None = None
    task_id: Id | None = None


class AwaitAllowance(Request, frozen=True):
    waiter_id: Id
    leave: bool


class GetAllowanceWaiter(Request, frozen=True):
    """Read a waiter, waiting up to `wait_ms` while it is WAITING."""

    waiter_id: Id
    wait_ms: WaitMs = 0


class CancelAllowanceWaiter(Request, frozen=True):
    waiter_id: Id


class AllowanceWaiterView(Response, frozen=True):
    """A waiter in a quota's wait queue.

    - `position`: 1 for the first waiter, 0 once the waiter has ended.
    - `consumptionId`: The consumption that a GRANTED waiter received.
    - `expiresAt`: When the waiter expires. Absent once it has ended.
    """

    waiter_id: str
    allowance_id: str
    state: Literal["WAITING", "GRANTED", "EXPIRED", "CANCELLED"]
    units: int
    position: int
    consumption_id: str | UnsetType = UNSET
    expires_at: str | UnsetType = UNSET


class AllowanceInLine(WaitingResponse, frozen=True):
    waiter_id: str


def _topic(response: Any) -> Topic:
    return wait_queue.topic(response["waiterId"])


def _resume(response: Any, leave: bool) -> AwaitAllowance:
    return AwaitAllowance(waiter_id=response["waiterId"], leave=leave)


@operation(
    "allowances.wait",
    "POST /allowances/{allowanceId}/wait",
    permissions=CONFIGURE,
    drains=True,
    audit=Audit.NONE,
    statuses=(200, 201),
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("allowance.consumed", "waiter.joined"),
    wait=Wait(take="allowances.await", topic=_topic, resume=_resume),
    later_fields=keyed.LATER_FIELDS | {"task_id": 8},
)
def wait(context: Context, request: WaitForAllowance) -> AllowanceWaiterView | AllowanceInLine:
    """Consume units of a quota, waiting in FIFO order if necessary.

    The units are granted immediately if they are available and no other client is waiting. Otherwise the waiter stays
    in the wait queue for `ttlSeconds`, even after this request has returned.
    """
    runs.require_active(context, request.scope_id)
    quota = quotas.for_key(context, quotas.find(context, request.allowance_id), request.key)
    quotas.require_units(quota, request.units)
    if quotas.shortage(context, quota, request.units) is None:
        ended = quotas.grant_without_waiting(context, quota, request.units, request.scope_id, request.holder)
        context.mark_created()
        return _outcome_view(ended)
    waiter = wait_queue.join(
        context,
        WAIT_QUEUE_KIND,
        quota.id,
        scope_id=request.scope_id,
        holder=request.holder,
        session="",
        wait_ms=request.ttl_seconds * 1000,
        units=request.units,
        task_id=request.task_id,
    )
    quotas.reschedule(context, quota)
    if request.wait_ms:
        context.mark_waiting()
        return AllowanceInLine(waiter.id)
    context.mark_created()
    return _waiting_view(context, waiter)


def _look_up(view: View, request: AwaitAllowance) -> AllowanceWaiterView | None:
    found = _find(view, request.waiter_id)
    return None if found.state == wait_queue.WAITING and not request.leave else found


@operation("allowances.await", idempotent=True, urgent=True, lookup=_look_up, errors=(NOT_FOUND,))
def await_turn(context: Context, request: AwaitAllowance) -> AllowanceWaiterView | AllowanceInLine:
    """Report that a waiter is still waiting. Once it has an outcome, the lookup responds instead.

    A request that times out or disconnects leaves its waiter in the queue, because the waiter has its own TTL.
    """
    context.mark_waiting()
    return AllowanceInLine(request.waiter_id)


@operation(
    "allowances.cancel-waiter",
    "POST /allowance-waiters/{waiterId}/cancel",
    permissions=frozenset({Permission.WORK, Permission.RESOURCE_CONFIG}),
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND,),
)
def cancel(context: Context, request: CancelAllowanceWaiter) -> AllowanceWaiterView:
    """Cancel a quota waiter. A waiter that has ended is unchanged, and granted units are not refunded."""
    found = _find(context, request.waiter_id)
    if found.state != wait_queue.WAITING:
        return found
    wait_queue.leave(context, context.rows(wait_queue.WAITERS)[request.waiter_id], CANCELLED)
    return _find(context, request.waiter_id)


def _topics(view: View, request: GetAllowanceWaiter) -> Sequence[Topic]:
    waiter = view.rows(wait_queue.WAITERS).get(request.waiter_id)
    of_run = [] if waiter is None else runs.lineage_topics(view, waiter.scope_id)
    return [wait_queue.topic(request.waiter_id), *of_run]


def _is_ready(response: AllowanceWaiterView) -> bool:
    return response.state != wait_queue.WAITING


@query(
    "allowances.get-waiter",
    "GET /allowance-waiters/{waiterId}",
    errors=(NOT_FOUND,),
    topics=_topics,
    settled=_is_ready,
)
def get(view: View, request: GetAllowanceWaiter) -> AllowanceWaiterView:
    """Get the state of a quota waiter. Its outcome is kept for an hour. With `waitMs`, waits while it is WAITING."""
    return _find(view, request.waiter_id)


# ---------------------------------------------------------------------- lookups


def _find(view: View, waiter_id: str) -> AllowanceWaiterView:
    waiter = wait_queue.find(view, waiter_id)
    if waiter is not None and waiter.kind == WAIT_QUEUE_KIND and waiter.hold_id is UNSET:
        return _waiting_view(view, waiter)
    ended = wait_queue.ended(view, waiter_id)
    if ended is None or ended.kind != WAIT_QUEUE_KIND:
        raise ApiError(NOT_FOUND, f"there is no quota waiter {waiter_id!r} in this space, or it has been purged")
    return _outcome_view(ended)


def _waiting_view(view: View, waiter: Waiter) -> AllowanceWaiterView:
    return AllowanceWaiterView(
        waiter.id,
        waiter.line,
        "WAITING",
        waiter.units,
        wait_queue.position(view, waiter),
        expires_at=view.lease_text(waiter.due_ms),
    )


def _outcome_view(ended: WaiterOutcome) -> AllowanceWaiterView:
    return AllowanceWaiterView(
        ended.id,
        ended.line,
        ended.state,  # type: ignore[arg-type]
        ended.units,
        0,
        ended.result or UNSET,
    )
