"""Waiting for units of a quota: join its line, ask what became of a place in it, give it up.

A place is served by the cluster in the entry that makes its units available, whether or not its client asks at that
moment; it ends GRANTED, EXPIRED when its time was up before, or CANCELLED: by its client, with its run, or because a
lowered limit can never give it what it wants. Waiting writes nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Permission, Wait, operation, query
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.wait_queue import Waiter
from runstate_statemachine.leasing.waiter_outcomes import CANCELLED, WaiterOutcome
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas.handlers import CONFIGURE, Units
from runstate_statemachine.primitives.quotas.state import WAIT_QUEUE_KIND
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import DEADLINE_EXCEEDED, NOT_FOUND, SCOPE_CANCELLED, ApiError
from runstate_statemachine.schema.types import Id, Name, Request, Response, WaitingResponse, WaitMs
from runstate_statemachine.store.tables import Topic


class WaitForAllowance(Request, frozen=True):
    """ttl_seconds: how long to stand in line. wait_ms: how long the answer may take while there is nothing to tell."""

    allowance_id: Id
    scope_id: Id
    units: Units
    holder: Name
    ttl_seconds: Annotated[int, Meta(ge=5, le=3600)]
    wait_ms: WaitMs = 0


class AwaitAllowance(Request, frozen=True):
    waiter_id: Id
    leave: bool


class GetAllowanceWaiter(Request, frozen=True):
    """wait_ms: how long to wait while it waits."""

    waiter_id: Id
    wait_ms: WaitMs = 0


class CancelAllowanceWaiter(Request, frozen=True):
    waiter_id: Id


class AllowanceWaiterView(Response, frozen=True):
    """consumption_id: of what was granted. position: 1 for the first in line, 0 for one that waits no more.

    expires_at: when it is out of time; absent once it waits no more.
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


def _topic(answer: Any) -> Topic:
    return wait_queue.topic(answer["waiterId"])


def _resume(answer: Any, leave: bool) -> AwaitAllowance:
    return AwaitAllowance(waiter_id=answer["waiterId"], leave=leave)


@operation(
    "allowances.wait",
    "POST /allowances/{allowanceId}/wait",
    permissions=CONFIGURE,
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    events=("allowance.consumed", "waiter.joined"),
    wait=Wait(take="allowances.await", topic=_topic, resume=_resume),
)
def wait(context: Context, request: WaitForAllowance) -> AllowanceWaiterView | AllowanceInLine:
    """Take units, at once when nobody is before and they are there, else when the turn comes.

    A place in line lasts for `ttlSeconds`, also when the answer came before.
    """
    runs.require_active(context, request.scope_id)
    allowance = quotas.find(context, request.allowance_id)
    quotas.require_units(allowance, request.units)
    if quotas.shortage(context, allowance, request.units) is None:
        ended = quotas.grant_without_waiting(context, allowance, request.units, request.scope_id, request.holder)
        context.mark_created()
        return _outcome_view(ended)
    waiter = wait_queue.join(
        context,
        WAIT_QUEUE_KIND,
        allowance.id,
        scope_id=request.scope_id,
        holder=request.holder,
        session="",
        wait_ms=request.ttl_seconds * 1000,
        units=request.units,
    )
    quotas.reschedule(context, allowance)
    if request.wait_ms:
        context.mark_waiting()
        return AllowanceInLine(waiter.id)
    context.mark_created()
    return _waiting_view(context, waiter)


def _look_up(view: View, request: AwaitAllowance) -> AllowanceWaiterView | None:
    found = _find(view, request.waiter_id)
    return None if found.state == wait_queue.WAITING and not request.leave else found


@operation("allowances.await", repeatable=True, urgent=True, lookup=_look_up, errors=(NOT_FOUND,))
def await_turn(context: Context, request: AwaitAllowance) -> AllowanceWaiterView | AllowanceInLine:
    """Tell a request that stands in line that it still does; `lookup` has the answer once there is one.

    A request whose time is up, or whose client has gone, leaves its place as it is, for that lasts for its own time.
    """
    context.mark_waiting()
    return AllowanceInLine(request.waiter_id)


@operation(
    "allowances.cancel-waiter",
    "POST /allowance-waiters/{waiterId}/cancel",
    permissions=frozenset({Permission.WORK, Permission.RESOURCE_CONFIG}),
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND,),
)
def cancel(context: Context, request: CancelAllowanceWaiter) -> AllowanceWaiterView:
    """Give up a place in line. One that has ended stays as it ended; what was granted stands."""
    found = _find(context, request.waiter_id)
    if found.state != wait_queue.WAITING:
        return found
    wait_queue.leave(context, context.rows(wait_queue.WAITERS)[request.waiter_id], CANCELLED)
    return _find(context, request.waiter_id)


def _topics(view: View, request: GetAllowanceWaiter) -> Sequence[Topic]:
    waiter = view.rows(wait_queue.WAITERS).get(request.waiter_id)
    of_run = [] if waiter is None else runs.lineage_topics(view, waiter.scope_id)
    return [wait_queue.topic(request.waiter_id), *of_run]


def _is_ready(answer: AllowanceWaiterView) -> bool:
    return answer.state != wait_queue.WAITING


@query(
    "allowances.get-waiter",
    "GET /allowance-waiters/{waiterId}",
    errors=(NOT_FOUND,),
    topics=_topics,
    settled=_is_ready,
)
def get(view: View, request: GetAllowanceWaiter) -> AllowanceWaiterView:
    """What became of a place in line; known for an hour after it ended."""
    return _find(view, request.waiter_id)


# ---------------------------------------------------------------------- looking


def _find(view: View, waiter_id: str) -> AllowanceWaiterView:
    waiter = wait_queue.find(view, waiter_id)
    if waiter is not None and waiter.kind == WAIT_QUEUE_KIND:
        return _waiting_view(view, waiter)
    ended = wait_queue.ended(view, waiter_id)
    if ended is None or ended.kind != WAIT_QUEUE_KIND:
        raise ApiError(NOT_FOUND, f"there is no allowance waiter {waiter_id!r} in this space, or it ended long ago")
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
