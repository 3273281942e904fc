"""API operations that receive a message from a queue, and that roll back a delivery.

A receive leases the next message or task of a run, or of its subtree, regardless of requirements. An empty receive
changes nothing. Long polls wait on their node, outside the replicated state (see `Park`). Only the response to the
receiving worker contains the token.

A rollback undoes a delivery whose client disconnected before the response, or whose worker is shutting down. The
message returns to its original position immediately and uses no attempt. Its pool units and budget reservations are
released. Quota units stay consumed, because a quota does not track who consumed them. A task keeps its work limit slot,
as after any other delivery.

The node itself rolls back a delivery to a disconnected client only if the request had no idempotency key. A client with
a key may retry, possibly on another node, so it must withdraw the request explicitly.
"""

from collections.abc import Hashable
from typing import Annotated, TypeAlias

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, Offer, Park, operation
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.leasing import leases
from runstate_statemachine.primitives.budgets import reservations
from runstate_statemachine.primitives.budgets.reservations import ACTIVE
from runstate_statemachine.primitives.queues import deliveries, lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, TASK_END_GROUP_EVENTS
from runstate_statemachine.primitives.queues.operations.message_handlers import RELEASE_EVENTS
from runstate_statemachine.primitives.queues.records import (
    CANCELLED,
    LEASED,
    RETRIED,
    UNDELIVERED,
    Message,
    cancellation_reason,
    effective_status,
    emit,
)
from runstate_statemachine.primitives.queues.resources import NOTHING_ACQUIRED
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import CONCURRENCY_LIMITED, NOT_FOUND, SCOPE_CANCELLED, STALE_CLAIM
from runstate_statemachine.schema.types import (
    COUNT_MAX,
    LEASE_SECONDS_DEFAULT,
    Id,
    LeaseSeconds,
    Name,
    Request,
    Response,
    Token,
    WaitMs,
    time_text,
)
from runstate_statemachine.tenancy import agent_limit

HistoryFormat: TypeAlias = Annotated[
    int, Meta(ge=1, le=COUNT_MAX, description="The highest format of a task's history that the worker can replay.")
]


class RollBackDelivery(Request, frozen=True):
    message_id: Id
    token: Token


class TakenBack(Response, frozen=True):
    message_id: str


class Withdraw(Request, frozen=True):
    """Request to withdraw the request that was sent with `idempotency_key`."""

    idempotency_key: Annotated[str, Meta(min_length=1, max_length=255)]


class _MessageRef(msgspec.Struct, frozen=True):
    id: str


class _StoredDelivery(msgspec.Struct, frozen=True, rename="camel"):
    """The fields that a withdrawal reads from a stored receive or admit response. `tasks` is that of a bulk admission.

    The payload is deliberately left undecoded, because it can contain numbers outside the decoder's range.
    """

    token: str | None = None
    message: _MessageRef | None = None
    message_id: str | None = None
    tasks: tuple[_StoredDelivery, ...] = ()


class Withdrawn(Response, frozen=True):
    """The result of a withdrawal.

    `messageId` is the message whose delivery was rolled back, or null. If there were several, it is the first, and
    `messageIds` lists them all.
    """

    message_id: str | None
    message_ids: list[str] | UnsetType = UNSET


ROLLBACK_EVENTS = (
    "message.retried",
    "message.cancelled",
    "task.retried",
    "task.cancelled",
    "budget.released",
    *RELEASE_EVENTS,
    *TASK_END_GROUP_EVENTS,
)


@operation(
    "messages.take-back",
    "POST /messages/{messageId}/take-back",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM,),
    events=ROLLBACK_EVENTS,
)
def roll_back(context: Context, request: RollBackDelivery) -> TakenBack:
    """Roll back a delivery without counting an attempt.

    Use this when a worker shuts down before it finishes. The message can be redelivered immediately, and its pool units
    and budget reservations are released. If processing failed, use `nack` instead.
    """
    if not _roll_back_delivery(context, request.message_id, request.token):
        raise leases.stale()
    return TakenBack(request.message_id)


@operation(
    "messages.withdraw",
    "POST /messages/withdraw",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    events=ROLLBACK_EVENTS,
)
def withdraw(context: Context, request: Withdraw) -> Withdrawn:
    """Withdraw a receive or admit request whose response the client will not read.

    `idempotencyKey` identifies that request. Each of its deliveries that is still leased is rolled back, and no attempt
    is counted. If it arrives after the withdrawal, it fails with IDEMPOTENCY_CONFLICT. Other requests cannot be
    withdrawn.
    """
    stored = context.rows(idempotency.RESPONSES).get((context.space, request.idempotency_key))
    delivered = [] if stored is None or not stored.body else _parse_deliveries(stored.body)
    if stored is not None and not delivered:
        return Withdrawn(None)
    idempotency.withdraw(context, request.idempotency_key)
    undone = [message_id for message_id, token in delivered if _roll_back_delivery(context, message_id, token)]
    return Withdrawn(undone[0] if undone else None, undone if len(undone) > 1 else UNSET)


def _parse_deliveries(body: bytes) -> list[tuple[str, str]]:
    """Return the message ID and token of each delivery in a stored response."""
    try:
        response = msgspec.json.decode(body, type=_StoredDelivery)
    except msgspec.ValidationError:
        return []
    found = []
    for delivery in response.tasks or (response,):
        message_id = delivery.message_id if delivery.message is None else delivery.message.id
        if message_id is not None and delivery.token is not None:
            found.append((message_id, delivery.token))
    return found


def _roll_back_delivery(context: Context, message_id: str, token: str) -> bool:
    """Roll back the delivery with this token. Return whether it was still leased."""
    message = context.rows(MESSAGES).get(message_id)
    if message is None or not runs.is_visible(context, message) or message.lease is None:
        return False
    if message.lease.token != token or effective_status(context, message).state != LEASED:
        return False
    for reservation_id in message.reservations:
        reservation = context.rows(reservations.RESERVATIONS).get(reservation_id)
        if reservation is not None and reservations.state(context, reservation) == ACTIVE:
            reservations.release(context, reservation)
    if (pending := cancellation_reason(context, message)) is not None:
        lifecycle.finish(context, message, CANCELLED, pending)
    else:
        emit(context, RETRIED, message, delayMs=0, undelivered=True)
        lifecycle.put_back(context, message, 0, attempt=message.attempt - 1, returned=UNDELIVERED)
    return True


class Receive(Request, frozen=True):
    mailbox_id: Id
    scope_id: Id
    holder: Name
    holder_session: Name
    lease_seconds: LeaseSeconds | None = None
    wait_ms: WaitMs = 0
    include_descendants: bool = False
    history_format: HistoryFormat | None = None
    build: Name | None = None


class ReceivedMessage(Response, frozen=True):
    """A delivered message.

    `attempt` counts its deliveries, including this one. `taskId` and `taskKey` are present if it is a task.
    """

    id: str
    payload: Raw
    attempt: int
    scope_id: str
    deadline: str | None
    task_id: str | UnsetType = UNSET
    task_key: str | UnsetType = UNSET
    work_key: str | UnsetType = UNSET


class Received(Response, frozen=True):
    """A delivery and its lease. `generation` increases with every delivery of the message."""

    message: ReceivedMessage
    token: str
    generation: int
    lease_expires_at: str


def _offer(view: View, request: Receive) -> Offer:
    run = dispatch.require_run(view, request.scope_id)
    queue = queues.find(view, request.mailbox_id)
    worker = request.holder, request.holder_session
    offer = dispatch.offer(
        view,
        queue,
        run.id,
        worker,
        descendants=request.include_descendants,
        admission=False,
        history_format=request.history_format or 0,
    )
    if offer.count:
        agent_limit.require_capacity(view, *worker)
    return offer


def _waiter_group_key(request: Receive) -> Hashable:
    return request.mailbox_id, request.scope_id, request.include_descendants, request.history_format


def _undo(received: Received) -> list[RollBackDelivery]:
    return [RollBackDelivery(received.message.id, received.token)]


@operation(
    "messages.receive",
    "POST /mailboxes/{mailboxId}/recv",
    drains=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND, SCOPE_CANCELLED, CONCURRENCY_LIMITED),
    events=("message.delivered", "task.started"),
    park=Park(offer=_offer, group=_waiter_group_key, rollback="messages.take-back", undo=_undo),
    later_fields={"history_format": 4, "build": 9},
)
def receive(context: Context, request: Receive) -> Received | None:
    """Receive the next message or task of a run.

    Waits up to `waitMs`, and returns 204 if there is none. `includeDescendants` also receives from descendant runs.
    Task requirements are neither checked nor acquired. Fails with SCOPE_CANCELLED if the run has ended for any reason.
    A task with recorded steps is skipped unless `historyFormat` covers them. `build` is only recorded, for an import.
    """
    run = dispatch.require_run(context, request.scope_id)
    queue = queues.find(context, request.mailbox_id)
    worker, descendants = (request.holder, request.holder_session), request.include_descendants
    message = dispatch.next_message(
        context,
        queue,
        run.id,
        worker,
        descendants=descendants,
        admission=False,
        history_format=request.history_format or 0,
    )
    if message is None:
        return None
    leased = deliveries.deliver(
        context,
        message,
        through=run.id,
        holder=request.holder,
        session=request.holder_session,
        seconds=request.lease_seconds or LEASE_SECONDS_DEFAULT,
        taken=NOTHING_ACQUIRED,
        history_format=request.history_format,
        build=request.build,
    )
    return _receive_response(context, leased)


def _receive_response(view: View, message: Message) -> Received:
    lease = message.lease
    assert lease is not None
    return Received(
        ReceivedMessage(
            id=message.id,
            payload=Raw(message.payload),
            attempt=message.attempt,
            scope_id=message.scope_id,
            deadline=None if message.deadline_ms is None else time_text(message.deadline_ms),
            task_id=message.task_id if message.task else UNSET,
            task_key=message.key if message.task else UNSET,
            work_key=message.key if message.key and not message.task else UNSET,
        ),
        lease.token,
        lease.generation,
        view.lease_text(lease.deadline_ms),
    )
