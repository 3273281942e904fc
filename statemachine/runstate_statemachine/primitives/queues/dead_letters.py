"""Dead messages: plain ones that could not be handled, and wait for somebody to requeue or to drop them.

Dead messages by what killed them: how many there are of each cause, and one decision for all of a cause.

A cause is the reason that a message died of, as a whole. A step requeues or drops at most STEP_MAX messages and looks
at a bounded number, and says where the next one goes on; whoever wants all of them repeats it until there is no further
one. What cannot be requeued (its run has ended, its deadline has passed) is skipped and stays dead.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Annotated, TypeAlias

from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import operation, query
from runstate_statemachine.primitives.queues import backlog, lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.message_handlers import public_state
from runstate_statemachine.primitives.queues.records import (
    DEAD,
    DEAD_IN_QUEUE,
    DISCARDED,
    Message,
    MessageStatus,
    cancellation_reason,
)
from runstate_statemachine.schema.errors import BACKLOG_FULL, CONFLICT, NOT_FOUND, ApiError
from runstate_statemachine.schema.types import LIST_LIMIT_DEFAULT, Cursor, Id, Limit, Request, Response, time_text
from runstate_statemachine.store.pagination import EXAMINED_MAX, encode_cursor, page

# Why a message is dead: an error that was handed in, with what is said before it, is the longest.
Reason: TypeAlias = Annotated[str, Meta(max_length=4_200)]

PAGE_BYTES_MAX = 4 * 1024 * 1024  # of the payloads on one page; at least one message is on it


class DeadLetterRequest(Request, frozen=True):
    message_id: Id


class ListDeadLetters(Request, frozen=True):
    """reason: only messages that died of exactly that."""

    mailbox_id: Id
    reason: Reason | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class DeadMessageState(Response, frozen=True):
    message_id: str
    state: str


class DeadMessage(Response, frozen=True):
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


class DeadMessages(Response, frozen=True):
    messages: list[DeadMessage]
    next_cursor: str | None


@query("messages.list-dead", "GET /mailboxes/{mailboxId}/dead", errors=(NOT_FOUND,))
def list_dead(view: View, request: ListDeadLetters) -> DeadMessages:
    """The dead messages of a mailbox, oldest first. A page has fewer than `limit` of them if they are large."""
    mailbox = queues.find(view, request.mailbox_id)
    found, cursor = page(
        view.rows(MESSAGES),
        DEAD_IN_QUEUE,
        mailbox.id,
        request.limit,
        request.cursor,
        matches=lambda message: request.reason in (None, message.reason),
    )
    size = 0
    for number, message in enumerate(found):
        size += len(message.payload)
        if size > PAGE_BYTES_MAX and number:
            found, cursor = found[:number], encode_cursor(DEAD_IN_QUEUE.order(found[number - 1]))
            break
    return DeadMessages([_dead_letter_view(message) for message in found], cursor)


@operation(
    "messages.requeue",
    "POST /messages/{messageId}/requeue",
    audited=True,
    errors=(NOT_FOUND, CONFLICT, BACKLOG_FULL),
    events=("message.lapsed", "message.dead", "message.requeued", *backlog.SWEPT_EVENTS),
)
def requeue(context: Context, request: DeadLetterRequest) -> DeadMessageState:
    """Let a dead message go through its mailbox again, at the end of the line, with all its attempts anew.

    CONFLICT: it is not dead, its run has ended, or its deadline has passed.
    """
    message = _find_dead(context, request.message_id)
    if cancellation_reason(context, message) is not None:
        raise ApiError(CONFLICT, f"message {message.id} cannot be requeued: its run has ended")
    if message.deadline_ms is not None and message.deadline_ms <= context.wall_now_ms:
        raise ApiError(CONFLICT, f"message {message.id} cannot be requeued: its deadline has passed")
    backlog.require_capacity(context, queues.find(context, message.mailbox_id), 0)
    return DeadMessageState(message.id, lifecycle.requeue(context, message).state)


@operation(
    "messages.discard",
    "POST /messages/{messageId}/discard",
    audited=True,
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND, CONFLICT),
    events=("message.lapsed", "message.dead", "message.discarded"),
)
def discard(context: Context, request: DeadLetterRequest) -> DeadMessageState:
    """Drop a dead message. One that was dropped before is answered as it is."""
    message = lifecycle.find(context, request.message_id)
    if message.state != DISCARDED:
        message = lifecycle.discard(context, _find_dead(context, request.message_id))
    return DeadMessageState(message.id, message.state)


def _find_dead(context: Context, message_id: str) -> Message:
    """The message, which is dead by now and as a record. Raises NOT_FOUND or CONFLICT."""
    message = lifecycle.catch_up(context, lifecycle.find(context, message_id))
    if message.state != DEAD:
        raise ApiError(
            CONFLICT, f"message {message_id} is {public_state(message, MessageStatus(message.state))}, not dead"
        )
    return message


def _dead_letter_view(message: Message) -> DeadMessage:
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


BATCH_MAX = 100
CAUSES_MAX = 100  # that are told


class ListCauses(Request, frozen=True):
    mailbox_id: Id


class DeadLetterBatch(Request, frozen=True):
    """reason: only messages that died of exactly that; without it all. limit: messages that are changed at most."""

    mailbox_id: Id
    reason: Reason | None = None
    limit: Annotated[int, Meta(ge=1, le=BATCH_MAX)] = BATCH_MAX
    cursor: Cursor | None = None


class Cause(Response, frozen=True):
    """example: the id of the newest such message."""

    reason: str
    count: int
    oldest_at: str
    newest_at: str
    example: str


class Causes(Response, frozen=True):
    """partial: there are more dead messages, or causes, than one answer looks at."""

    causes: list[Cause]
    partial: bool


class ManyChanged(Response, frozen=True):
    """skipped: how many stay dead. next_cursor: where the next step goes on; null after the last."""

    changed: int
    skipped: int
    next_cursor: str | None


@query("messages.dead-causes", "GET /mailboxes/{mailboxId}/dead/causes", errors=(NOT_FOUND,))
def causes(view: View, request: ListCauses) -> Causes:
    """What the dead messages of a mailbox died of, the most frequent first."""
    mailbox = queues.find(view, request.mailbox_id)
    found: dict[str, list[Message]] = {}
    dead = view.rows(MESSAGES).ordered(DEAD_IN_QUEUE, mailbox.id)
    for message in islice(dead, EXAMINED_MAX):
        found.setdefault(message.reason, []).append(message)
    told = sorted((_cause(reason, dead) for reason, dead in found.items()), key=lambda one: (-one.count, one.reason))
    partial = len(told) > CAUSES_MAX or view.rows(MESSAGES).count(DEAD_IN_QUEUE, mailbox.id) > EXAMINED_MAX
    return Causes(told[:CAUSES_MAX], partial)


def _cause(reason: str, dead: list[Message]) -> Cause:
    times = [message.ended_at_ms or 0 for message in dead]
    return Cause(reason, len(dead), time_text(min(times)), time_text(max(times)), dead[-1].id)


@operation(
    "messages.requeue-many",
    "POST /mailboxes/{mailboxId}/dead/requeue",
    audited=True,
    errors=(NOT_FOUND, BACKLOG_FULL),
    events=("message.requeued", *backlog.SWEPT_EVENTS),
)
def requeue_many(context: Context, request: DeadLetterBatch) -> ManyChanged:
    """Let dead messages of a cause go through their mailbox again, at the end of the line, with all attempts anew.

    One step of at most 100; repeat it with `nextCursor`. It ends early where the mailbox is full; BACKLOG_FULL if not
    even one had room.
    """
    mailbox = queues.find(context, request.mailbox_id)

    def again(message: Message) -> bool:
        over = message.deadline_ms is not None and message.deadline_ms <= context.wall_now_ms
        if over or cancellation_reason(context, message) is not None:
            return False
        backlog.require_capacity(context, mailbox, 0)
        lifecycle.requeue(context, message)
        return True

    return _apply_batch(context, request, again)


@operation(
    "messages.discard-many",
    "POST /mailboxes/{mailboxId}/dead/discard",
    audited=True,
    urgent=True,
    errors=(NOT_FOUND,),
    events=("message.discarded",),
)
def discard_many(context: Context, request: DeadLetterBatch) -> ManyChanged:
    """Drop dead messages of a cause. One step of at most 100; repeat it with `nextCursor`."""
    queues.find(context, request.mailbox_id)
    return _apply_batch(context, request, lambda message: lifecycle.discard(context, message).state == DISCARDED)


def _apply_batch(context: Context, request: DeadLetterBatch, change: Callable[[Message], bool]) -> ManyChanged:
    """Change the next ones of the cause. change: whether it could be done; where it is refused, the step ends."""
    reason = request.reason
    found, cursor = page(
        context.rows(MESSAGES),
        DEAD_IN_QUEUE,
        request.mailbox_id,
        request.limit,
        request.cursor,
        matches=lambda message: reason is None or message.reason == reason,
    )
    changed = skipped = 0
    for place, message in enumerate(found):
        try:
            done = change(message)
        except ApiError:
            if not changed:
                raise
            cursor = encode_cursor(DEAD_IN_QUEUE.order(found[place - 1]))
            break
        changed += done
        skipped += not done
    return ManyChanged(changed, skipped, cursor)
