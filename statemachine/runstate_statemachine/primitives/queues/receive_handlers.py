"""Receiving from a mailbox: the next message or task, whatever it needs, leased to the one who asks.

Who asks through a run gets what is in that run, or also what is below it. When there is nothing, nothing is changed;
whoever wants to wait for something is kept at its node (`declare.Park`). The answer to the one who received is the only
way by which a token leaves. Renewing and handing back is in `message_calls`.

Taking back what was handed out, as if it had never been: to somebody who had gone before the answer could leave, or
to a worker that is ended in the midst of it, which says nothing about the work.

The delivery counts as none. The message is back in its old place at once instead of lying for a lease, with no attempt
counted, its units free and its money released. Quota units are spent, for a window keeps no names; a slot of a work
limit stays with the task, as after any other delivery.

That the client has gone is known to the node if the client asked without an idempotency key. One with a key might come
back for its answer, perhaps to another node; so it says itself when it will not, and withdraws what it asked for.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Offer, Park, operation
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.leasing import leases
from runstate_statemachine.primitives.budgets import reservations
from runstate_statemachine.primitives.budgets.reservations import ACTIVE
from runstate_statemachine.primitives.queues import deliveries, dispatch, lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, TASK_END_GROUP_EVENTS
from runstate_statemachine.primitives.queues.message_handlers import RELEASE_EVENTS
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
from runstate_statemachine.primitives.queues.resources import AcquiredResources
from runstate_statemachine.schema.errors import CONCURRENCY_LIMITED, NOT_FOUND, SCOPE_CANCELLED, STALE_CLAIM
from runstate_statemachine.schema.types import (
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
from runstate_statemachine.tenancy import agent_limit, spaces


class RollBackDelivery(Request, frozen=True):
    message_id: Id
    token: Token


class TakenBack(Response, frozen=True):
    message_id: str


class Withdraw(Request, frozen=True):
    """idempotency_key: of the call that received or admitted."""

    idempotency_key: Annotated[str, Meta(min_length=1, max_length=255)]


class _MessageRef(msgspec.Struct, frozen=True):
    id: str


class _StoredDelivery(msgspec.Struct, frozen=True, rename="camel"):
    """What is read of the kept answer of a call that handed something out. Never the payload, which is text that need
    not be a value here: a number in it may be beyond every range.
    """

    token: str
    message: _MessageRef | None = None
    message_id: str | None = None


class Withdrawn(Response, frozen=True):
    """message_id: of what is back in its place; null when nothing was handed out."""

    message_id: str | None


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
    repeatable=True,
    urgent=True,
    errors=(STALE_CLAIM,),
    events=ROLLBACK_EVENTS,
)
def roll_back(context: Context, request: RollBackDelivery) -> TakenBack:
    """Undo a delivery whose worker ends before its work does: no attempt is counted, and another one may have it.

    What came with it is free again. If the work itself went wrong, hand it back with `nack`.
    """
    if not _roll_back_delivery(context, request.message_id, request.token):
        raise leases.stale()
    return TakenBack(request.message_id)


@operation("messages.withdraw", "POST /messages/withdraw", repeatable=True, urgent=True, events=ROLLBACK_EVENTS)
def withdraw(context: Context, request: Withdraw) -> Withdrawn:
    """Withdraw a call that received or admitted, of which nobody will read the answer any more.

    What it was handed is back in its place as if it had never been delivered: no attempt is counted. If the call itself
    comes later than this one, it is refused with IDEMPOTENCY_CONFLICT. Other calls cannot be withdrawn.
    """
    answered = context.rows(idempotency.RESPONSES).get((context.space, request.idempotency_key))
    delivery = None if answered is None or not answered.body else _parse_delivery(answered.body)
    if answered is not None and delivery is None:
        return Withdrawn(None)
    idempotency.drop(context, request.idempotency_key)
    if spaces.full_error(context) is None:  # a hand-back is never refused, and so must not fill what is full
        idempotency.block_key(context, request.idempotency_key)
    undone = delivery is not None and _roll_back_delivery(context, *delivery)
    return Withdrawn(delivery[0] if delivery is not None and undone else None)


def _parse_delivery(body: bytes) -> tuple[str, str] | None:
    """Message and token in the answer of a call that handed one out."""
    try:
        answer = msgspec.json.decode(body, type=_StoredDelivery)
    except msgspec.ValidationError:
        return None
    message_id = answer.message_id if answer.message is None else answer.message.id
    return None if message_id is None else (message_id, answer.token)


def _roll_back_delivery(context: Context, message_id: str, token: str) -> bool:
    """Whether there was a delivery to undo."""
    message = context.rows(MESSAGES).get(message_id)
    if message is None or message.space != context.space or message.lease is None:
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
    """wait_ms: for how long to wait when there is nothing. include_descendants: also from the runs below."""

    mailbox_id: Id
    scope_id: Id
    holder: Name
    holder_session: Name
    lease_seconds: LeaseSeconds | None = None
    wait_ms: WaitMs = 0
    include_descendants: bool = False


class ReceivedMessage(Response, frozen=True):
    """attempt: how often it was delivered, this time included. task_id, task_key: of a task."""

    id: str
    payload: Raw
    attempt: int
    scope_id: str
    deadline: str | None
    task_id: str | UnsetType = UNSET
    task_key: str | UnsetType = UNSET
    work_key: str | UnsetType = UNSET


class Received(Response, frozen=True):
    """generation: rises with every delivery of the message."""

    message: ReceivedMessage
    token: str
    generation: int
    lease_expires_at: str


def _offer(view: View, request: Receive) -> Offer:
    scope = dispatch.require_run(view, request.scope_id)
    mailbox = queues.find(view, request.mailbox_id)
    offer = dispatch.offer(view, mailbox, scope.id, descendants=request.include_descendants, admission=False)
    if offer.count:
        agent_limit.require_capacity(view, request.holder, request.holder_session)
    return offer


def _waiter_group_key(request: Receive) -> Hashable:
    return request.mailbox_id, request.scope_id, request.include_descendants


def _rollback_request(received: Received) -> RollBackDelivery:
    return RollBackDelivery(message_id=received.message.id, token=received.token)


@operation(
    "messages.receive",
    "POST /mailboxes/{mailboxId}/recv",
    errors=(NOT_FOUND, SCOPE_CANCELLED, CONCURRENCY_LIMITED),
    events=("message.delivered", "task.started"),
    park=Park(offer=_offer, group=_waiter_group_key, rollback="messages.take-back", undo=_rollback_request),
)
def receive(context: Context, request: Receive) -> Received | None:
    """Get the next message or task of a run to work on, or 204 when there is none.

    What a task requires is neither looked at nor taken. SCOPE_CANCELLED: the run has ended, in whichever way.
    """
    scope = dispatch.require_run(context, request.scope_id)
    mailbox = queues.find(context, request.mailbox_id)
    descendants = request.include_descendants
    message = dispatch.next_message(context, mailbox, scope.id, descendants=descendants, admission=False)
    if message is None:
        return None
    leased = deliveries.deliver(
        context,
        message,
        through=scope.id,
        holder=request.holder,
        session=request.holder_session,
        seconds=request.lease_seconds or LEASE_SECONDS_DEFAULT,
        taken=AcquiredResources(),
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
