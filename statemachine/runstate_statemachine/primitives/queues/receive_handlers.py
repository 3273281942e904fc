"""Taking back what was handed out, as if it had never been: to somebody who had gone before the answer could leave, or
to a worker that is ended in the midst of it, which says nothing about the work.

The delivery counts as none. The message is back in its old place at once instead of lying for a lease, with no attempt
counted, its units free and its money released. Quota units are spent, for a window keeps no names; a slot of a work
limit stays with the task, as after any other delivery.

That the client has gone is known to the node if the client asked without an idempotency key. One with a key might come
back for its answer, perhaps to another node; so it says itself when it will not, and withdraws what it asked for.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from statemachine import idempotency, leases, messages, reservations, spaces
from statemachine.context import Context
from statemachine.declare import operation
from statemachine.errors import STALE_CLAIM
from statemachine.message_calls import FREED
from statemachine.message_records import CANCELLED, LEASED, UNDELIVERED
from statemachine.message_states import RETRIED, emit, pending_reason, seen
from statemachine.messages import MESSAGES, TOLD_OF_END
from statemachine.reservation_records import ACTIVE
from statemachine.types import Answer, Id, Request, Token


class TakeBack(Request, frozen=True):
    message_id: Id
    token: Token


class TakenBack(Answer, frozen=True):
    message_id: str


class Withdraw(Request, frozen=True):
    """idempotency_key: of the call that received or admitted."""

    idempotency_key: Annotated[str, Meta(min_length=1, max_length=255)]


class Named(msgspec.Struct, frozen=True):
    id: str


class HandedOut(msgspec.Struct, frozen=True, rename="camel"):
    """What is read of the kept answer of a call that handed something out. Never the payload, which is text that need
    not be a value here: a number in it may be beyond every range.
    """

    token: str
    message: Named | None = None
    message_id: str | None = None


class Withdrawn(Answer, frozen=True):
    """message_id: of what is back in its place; null when nothing was handed out."""

    message_id: str | None


GIVEN_BACK = (
    "message.retried",
    "message.cancelled",
    "task.retried",
    "task.cancelled",
    "budget.released",
    *FREED,
    *TOLD_OF_END,
)


@operation(
    "messages.take-back",
    "POST /messages/{messageId}/take-back",
    repeatable=True,
    urgent=True,
    errors=(STALE_CLAIM,),
    events=GIVEN_BACK,
)
def take_back(context: Context, request: TakeBack) -> TakenBack:
    """Undo a delivery whose worker ends before its work does: no attempt is counted, and another one may have it.

    What came with it is free again. If the work itself went wrong, hand it back with `nack`.
    """
    if not _undo(context, request.message_id, request.token):
        raise leases.stale()
    return TakenBack(request.message_id)


@operation("messages.withdraw", "POST /messages/withdraw", repeatable=True, urgent=True, events=GIVEN_BACK)
def withdraw(context: Context, request: Withdraw) -> Withdrawn:
    """Withdraw a call that received or admitted, of which nobody will read the answer any more.

    What it was handed is back in its place as if it had never been delivered: no attempt is counted. If the call itself
    comes later than this one, it is refused with IDEMPOTENCY_CONFLICT. Other calls cannot be withdrawn.
    """
    answered = context.rows(idempotency.ANSWERS).get((context.space, request.idempotency_key))
    delivery = None if answered is None or not answered.body else _delivery(answered.body)
    if answered is not None and delivery is None:
        return Withdrawn(None)
    idempotency.drop(context, request.idempotency_key)
    if spaces.full(context) is None:  # a hand-back is never refused, and so must not fill what is full
        idempotency.bar(context, request.idempotency_key)
    undone = delivery is not None and _undo(context, *delivery)
    return Withdrawn(delivery[0] if delivery is not None and undone else None)


def _delivery(body: bytes) -> tuple[str, str] | None:
    """Message and token in the answer of a call that handed one out."""
    try:
        answer = msgspec.json.decode(body, type=HandedOut)
    except msgspec.ValidationError:
        return None
    message_id = answer.message_id if answer.message is None else answer.message.id
    return None if message_id is None else (message_id, answer.token)


def _undo(context: Context, message_id: str, token: str) -> bool:
    """Whether there was a delivery to undo."""
    message = context.rows(MESSAGES).get(message_id)
    if message is None or message.space != context.space or message.lease is None:
        return False
    if message.lease.token != token or seen(context, message).state != LEASED:
        return False
    for reservation_id in message.reservations:
        reservation = context.rows(reservations.RESERVATIONS).get(reservation_id)
        if reservation is not None and reservations.state(context, reservation) == ACTIVE:
            reservations.release(context, reservation)
    if (pending := pending_reason(context, message)) is not None:
        messages.finish(context, message, CANCELLED, pending)
    else:
        emit(context, RETRIED, message, delayMs=0, undelivered=True)
        messages.put_back(context, message, 0, attempt=message.attempt - 1, returned=UNDELIVERED)
    return True
