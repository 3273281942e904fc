"""Dead messages: plain ones that could not be handled, and wait for somebody to requeue or to drop them."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import UNSET, Meta, Raw, UnsetType

from statemachine import arrivals, backlog, mailboxes, messages
from statemachine.context import Context, View
from statemachine.declare import operation, query
from statemachine.errors import BACKLOG_FULL, CONFLICT, NOT_FOUND, Refused
from statemachine.message_records import DEAD, DEAD_IN_MAILBOX, DISCARDED, Message
from statemachine.message_states import Ending, pending_reason
from statemachine.message_views import told
from statemachine.messages import MESSAGES
from statemachine.paging import encode_cursor, page
from statemachine.types import LIST_LIMIT_DEFAULT, Answer, Cursor, Id, Limit, Request, time_text

# Why a message is dead: an error that was handed in, with what is said before it, is the longest.
Reason: TypeAlias = Annotated[str, Meta(max_length=4_200)]

PAGE_BYTES_MAX = 4 * 1024 * 1024  # of the payloads on one page; at least one message is on it


class OneDead(Request, frozen=True):
    message_id: Id


class ListDead(Request, frozen=True):
    """reason: only messages that died of exactly that."""

    mailbox_id: Id
    reason: Reason | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class DeadMessageState(Answer, frozen=True):
    message_id: str
    state: str


class DeadMessage(Answer, frozen=True):
    """attempt: how often it was delivered. reason: why it is dead. error: what was said at the last failed attempt."""

    id: str
    scope_id: str
    payload: Raw
    attempt: int
    priority: int
    reason: str
    created_at: str
    ended_at: str
    deadline: str | None
    error: str | UnsetType = UNSET
    work_key: str | UnsetType = UNSET


class DeadMessages(Answer, frozen=True):
    messages: list[DeadMessage]
    next_cursor: str | None


@query("messages.list-dead", "GET /mailboxes/{mailboxId}/dead", errors=(NOT_FOUND,))
def list_dead(view: View, request: ListDead) -> DeadMessages:
    """The dead messages of a mailbox, oldest first. A page has fewer than `limit` of them if they are large."""
    mailbox = mailboxes.find(view, request.mailbox_id)
    found, cursor = page(
        view.rows(MESSAGES),
        DEAD_IN_MAILBOX,
        mailbox.id,
        request.limit,
        request.cursor,
        matches=lambda message: request.reason in (None, message.reason),
    )
    size = 0
    for number, message in enumerate(found):
        size += len(message.payload)
        if size > PAGE_BYTES_MAX and number:
            found, cursor = found[:number], encode_cursor(DEAD_IN_MAILBOX.order(found[number - 1]))
            break
    return DeadMessages([_dead(message) for message in found], cursor)


@operation(
    "messages.requeue",
    "POST /messages/{messageId}/requeue",
    audited=True,
    errors=(NOT_FOUND, CONFLICT, BACKLOG_FULL),
    events=("message.lapsed", "message.dead", "message.requeued", *backlog.SWEPT_EVENTS),
)
def requeue(context: Context, request: OneDead) -> DeadMessageState:
    """Let a dead message go through its mailbox again, at the end of the line, with all its attempts anew.

    CONFLICT: it is not dead, its run has ended, or its deadline has passed.
    """
    message = _find_dead(context, request.message_id)
    if pending_reason(context, message) is not None:
        raise Refused(CONFLICT, f"message {message.id} cannot be requeued: its run has ended")
    if message.deadline_ms is not None and message.deadline_ms <= context.wall_now_ms:
        raise Refused(CONFLICT, f"message {message.id} cannot be requeued: its deadline has passed")
    backlog.require_room(context, mailboxes.find(context, message.mailbox_id), 0)
    return DeadMessageState(message.id, arrivals.requeue(context, message).state)


@operation(
    "messages.discard",
    "POST /messages/{messageId}/discard",
    audited=True,
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND, CONFLICT),
    events=("message.lapsed", "message.dead", "message.discarded"),
)
def discard(context: Context, request: OneDead) -> DeadMessageState:
    """Drop a dead message. One that was dropped before is answered as it is."""
    message = messages.find(context, request.message_id)
    if message.state != DISCARDED:
        message = messages.discard(context, _find_dead(context, request.message_id))
    return DeadMessageState(message.id, message.state)


def _find_dead(context: Context, message_id: str) -> Message:
    """The message, which is dead by now and as a record. Raises NOT_FOUND or CONFLICT."""
    message = messages.catch_up(context, messages.find(context, message_id))
    if message.state != DEAD:
        raise Refused(CONFLICT, f"message {message_id} is {told(message, Ending(message.state))}, not dead")
    return message


def _dead(message: Message) -> DeadMessage:
    assert message.ended_at_ms is not None, message
    return DeadMessage(
        id=message.id,
        scope_id=message.scope_id,
        payload=Raw(message.payload),
        attempt=message.attempt,
        priority=message.priority,
        reason=message.reason,
        created_at=time_text(message.created_at_ms),
        ended_at=time_text(message.ended_at_ms),
        deadline=None if message.deadline_ms is None else time_text(message.deadline_ms),
        error=UNSET if message.error is None else message.error,
        work_key=message.key or UNSET,
    )
