"""The calls of the API on messages: send one, and what is done with a delivery by its token. The rules are in
`messages` and `deliveries`; receiving is in `receive`, looking in `message_views`, what needs no token in
`dead_letters` and `task_calls`.

A hand-back that is repeated with the same token and content gets the first answer until the message is delivered again;
any other call with a token that is not the current one is STALE_CLAIM, and so is every call once the message was
cancelled or its deadline passed. An ended run refuses to send and to renew; what is held there can be handed back.

Messages as they are shown, judged by now. Never a token: that is for the one who received it alone.
"""

from __future__ import annotations

from hashlib import blake2b

import msgspec
from msgspec import UNSET, Raw, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import operation, query
from runstate_statemachine.leasing import leases
from runstate_statemachine.primitives.queues import backlog, deliveries, lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, TASK_END_GROUP_EVENTS
from runstate_statemachine.primitives.queues.records import (
    BY_KEY,
    CANCELLED,
    DEAD,
    EXPIRED,
    LEASED,
    TASK_STATE_NAMES,
    UNSETTLED,
    Message,
    MessageStatus,
    cancellation_reason,
    effective_status,
)
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    BACKLOG_FULL,
    DEADLINE_EXCEEDED,
    LEASE_RENEWALS_EXHAUSTED,
    NOT_FOUND,
    SCOPE_CANCELLED,
    STALE_CLAIM,
    ApiError,
)
from runstate_statemachine.schema.types import (
    DelaySeconds,
    Id,
    Key,
    LeaseSeconds,
    Payload,
    Priority,
    Request,
    Response,
    Time,
    Token,
    time_ms,
    time_text,
)


class GetMessage(Request, frozen=True):
    message_id: Id


class MessageView(Response, frozen=True):
    """attempt: of the present or the last delivery. payload: until it ended. reason: why it ended. error: what was said
    at the last failed attempt.
    """

    id: str
    mailbox_id: str
    scope_id: str
    state: str
    attempt: int
    priority: int
    created_at: str
    deadline: str | None
    payload: Raw | UnsetType = UNSET
    work_key: str | UnsetType = UNSET
    task_id: str | UnsetType = UNSET
    task_key: str | UnsetType = UNSET
    holder: str | UnsetType = UNSET
    lease_expires_at: str | UnsetType = UNSET
    error: str | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    ended_at: str | UnsetType = UNSET


@query("messages.get", "GET /messages/{messageId}", errors=(NOT_FOUND,))
def get(view: View, request: GetMessage) -> MessageView:
    """One message, also one that is a task; a while after its end it is known no more."""
    return message_view(view, lifecycle.find(view, request.message_id))


def public_state(message: Message, now: MessageStatus) -> str:
    """The state that callers are told of a message or task that stands so."""
    return TASK_STATE_NAMES.get(now.state, now.state) if message.task else now.state


def message_view(view: View, message: Message) -> MessageView:
    """A message as readers see it."""
    now, lease = effective_status(view, message), message.lease
    held = now.state == LEASED and lease is not None
    return MessageView(
        id=message.id,
        mailbox_id=message.mailbox_id,
        scope_id=message.scope_id,
        state=public_state(message, now),
        attempt=message.attempt,
        priority=message.priority,
        created_at=time_text(message.created_at_ms),
        deadline=None if message.deadline_ms is None else time_text(message.deadline_ms),
        payload=Raw(message.payload) if now.state in (*UNSETTLED, DEAD) else UNSET,
        work_key=message.key if message.key and not message.task else UNSET,
        task_id=message.task_id if message.task else UNSET,
        task_key=message.key if message.task else UNSET,
        holder=lease.holder if held and lease is not None else UNSET,
        lease_expires_at=view.lease_text(lease.deadline_ms) if held and lease is not None else UNSET,
        error=UNSET if message.error is None else message.error,
        reason=now.reason or UNSET,
        ended_at=UNSET if message.ended_at_ms is None else time_text(message.ended_at_ms),
    )


ERROR_LENGTH_MAX = 4_096  # characters; what is longer is cut

# What the end of a delivery may bring about beside its own event: what came with it is free.
RELEASE_EVENTS = ("grant.released", "grant.lapsed", "permit.waiter-signaled")


class SendMessage(Request, frozen=True):
    """work_key: the same one in the same run and mailbox is the same message. priority: the highest first; 0 in an
    INBOX.
    """

    mailbox_id: Id
    scope_id: Id
    payload: Payload
    work_key: Key | None = None
    deadline: Time | None = None
    delay_seconds: DelaySeconds = 0
    priority: Priority = 0


class MessageResult(Request, frozen=True):
    """payload: what becomes the outcome of a task."""

    payload: Payload


class CompleteMessage(Request, frozen=True):
    """result: of a task; of a plain message it is ignored."""

    message_id: Id
    token: Token
    result: MessageResult | None = None


class NackMessage(Request, frozen=True):
    """retry: whether there is to be another attempt. error: cut at 4,096 characters. delay_seconds: until that attempt;
    what the mailbox says when absent.
    """

    message_id: Id
    token: Token
    retry: bool
    error: str | None = None
    delay_seconds: DelaySeconds | None = None


class RenewMessage(Request, frozen=True):
    """lease_seconds: from now on; as many as were last asked for when absent."""

    message_id: Id
    token: Token
    lease_seconds: LeaseSeconds | None = None


class MessageSent(Response, frozen=True):
    """created: false for one that was there."""

    message_id: str
    state: str
    created: bool


class MessageSettled(Response, frozen=True):
    """task_id, state: of a task."""

    message_id: str
    task_id: str | UnsetType = UNSET
    state: str | UnsetType = UNSET


class MessageRenewed(Response, frozen=True):
    lease_expires_at: str
    generation: int


# ---------------------------------------------------------------------- sending


@operation(
    "messages.send",
    "POST /mailboxes/{mailboxId}/messages",
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, BACKLOG_FULL),
    events=("message.sent", *backlog.SWEPT_EVENTS),
)
def send(context: Context, request: SendMessage) -> MessageSent:
    """Put a message into a mailbox, in a run. One that has the work key already is answered as it is.

    BACKLOG_FULL: the mailbox has as many unsettled messages and tasks as it takes.
    """
    scope = runs.require_active(context, request.scope_id)
    mailbox = queues.find(context, request.mailbox_id)
    if request.work_key is not None:
        context.keyed = None  # the work key does for a repeat what an idempotency record would
        found = context.rows(MESSAGES).find(BY_KEY, (scope.id, mailbox.id, request.work_key))
        if found is not None:
            lifecycle.extend_retention(context, found)
            return MessageSent(found.id, effective_status(context, found).state, created=False)
    backlog.require_capacity_in_run(context, mailbox, scope, request.priority)
    message = lifecycle.add(
        context,
        mailbox,
        scope,
        task=False,
        key=request.work_key or "",
        payload=bytes(request.payload),
        priority=request.priority,
        delay_seconds=request.delay_seconds,
        deadline_ms=None if request.deadline is None else time_ms(request.deadline),
    )
    context.mark_created()
    return MessageSent(message.id, effective_status(context, message).state, created=True)


# ---------------------------------------------------------------------- deliveries


@operation(
    "messages.complete",
    "POST /messages/{messageId}/complete",
    repeatable=True,
    urgent=True,
    errors=(STALE_CLAIM,),
    events=("message.completed", "task.succeeded", *RELEASE_EVENTS, *TASK_END_GROUP_EVENTS),
)
def complete(context: Context, request: CompleteMessage) -> MessageSettled:
    """Hand a message or task back as done. A task's outcome is `result.payload`."""
    outcome = None if request.result is None else bytes(request.result.payload)
    said = _digest("complete", outcome)
    message = _find_by_token(context, request)
    if not _is_retry(context, message, said):
        message = deliveries.complete(
            context, _require_leased(context, message), outcome if message.task else None, said
        )
    return _settled_response(message)


@operation(
    "messages.nack",
    "POST /messages/{messageId}/nack",
    repeatable=True,
    urgent=True,
    errors=(STALE_CLAIM,),
    events=(
        "message.retried",
        "message.dead",
        "message.discarded",
        "message.cancelled",
        "task.retried",
        "task.failed",
        "task.cancelled",
        *RELEASE_EVENTS,
        *TASK_END_GROUP_EVENTS,
    ),
)
def nack(context: Context, request: NackMessage) -> MessageSettled:
    """Hand a message or task back as not done: it is tried again, or it has failed for good.

    The last attempt that the mailbox allows, or `retry: false`, is the end of a task (FAILED); a plain message is dead.
    """
    error = None if request.error is None else request.error[:ERROR_LENGTH_MAX]
    said = _digest("nack", request.retry, error, request.delay_seconds)
    message = _find_by_token(context, request)
    if not _is_retry(context, message, said):
        message = deliveries.fail(
            context,
            _require_leased(context, message),
            retry=request.retry,
            error=error,
            delay_seconds=request.delay_seconds,
            returned=said,
        )
    return _settled_response(message)


@operation(
    "messages.renew",
    "POST /messages/{messageId}/renew",
    repeatable=True,
    urgent=True,
    errors=(STALE_CLAIM, SCOPE_CANCELLED, DEADLINE_EXCEEDED, LEASE_RENEWALS_EXHAUSTED),
)
def renew(context: Context, request: RenewMessage) -> MessageRenewed:
    """Keep a delivery, and the units of pools that came with it.

    Refused with SCOPE_CANCELLED or DEADLINE_EXCEEDED once the run that it was taken through has ended, with STALE_CLAIM
    if only the message's own has; it can still be handed back then.
    """
    message = _require_leased(context, _find_by_token(context, request))
    runs.require_active(context, message.through)
    if cancellation_reason(context, message) is not None:
        text = "the message's own run has ended: its delivery is not renewed, and can be handed back until it lapses"
        raise ApiError(STALE_CLAIM, text)
    lease = deliveries.renew(context, message, request.lease_seconds).lease
    assert lease is not None
    return MessageRenewed(context.lease_text(lease.deadline_ms), lease.generation)


def _find_by_token(view: View, request: CompleteMessage | NackMessage | RenewMessage) -> Message:
    """The message, if the token is that of its last delivery; whether it still holds is not yet said."""
    message = view.rows(MESSAGES).get(request.message_id)
    if message is None or message.space != view.space or message.lease is None or message.lease.token != request.token:
        raise leases.stale()
    return message


def _require_leased(view: View, message: Message) -> Message:
    """The message, if its last delivery is still held. Raises STALE_CLAIM."""
    if effective_status(view, message).state != LEASED:
        raise leases.stale()
    return message


def _is_retry(view: View, message: Message, said: bytes) -> bool:
    """Whether the call was made before, and nothing has become of the message since but what it brought about."""
    if message.returned != said:
        return False
    return message.state == effective_status(view, message).state or effective_status(view, message).state not in (
        CANCELLED,
        EXPIRED,
    )


def _digest(*said: object) -> bytes:
    return blake2b(msgspec.msgpack.encode(said), digest_size=16).digest()


def _settled_response(message: Message) -> MessageSettled:
    if not message.task:
        return MessageSettled(message.id)
    return MessageSettled(message.id, message.task_id, public_state(message, MessageStatus(message.state)))
