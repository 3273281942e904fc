"""API operations that list, requeue and discard dead letters, individually or by cause.

A dead letter is a plain message in the state DEAD. Its cause is its whole `reason` string. A bulk request changes at
most BATCH_MAX messages, examines a bounded number and returns a cursor. Messages that cannot be requeued, because their
run has ended or their deadline has passed, are skipped and stay dead.
"""

from collections.abc import Callable
from itertools import islice
from typing import Annotated, TypeAlias

from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation, query
from runstate_statemachine.primitives.queues import backlog, lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.operations.message_handlers import public_state
from runstate_statemachine.primitives.queues.records import (
    DEAD,
    DEAD_IN_QUEUE,
    DISCARDED,
    Message,
    MessageStatus,
    cancellation_reason,
)
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import BACKLOG_FULL, CONFLICT, NOT_FOUND, ApiError
from runstate_statemachine.schema.types import LIST_LIMIT_DEFAULT, Cursor, Id, Limit, Request, Response, time_text
from runstate_statemachine.store.pagination import EXAMINED_MAX, encode_cursor, page

# Long enough for the longest reason: "handler_error: " followed by a worker's error.
Reason: TypeAlias = Annotated[str, Meta(max_length=4_200)]


class DeadLetterRequest(Request, frozen=True):
    message_id: Id


class ListDeadLetters(Request, frozen=True):
    mailbox_id: Id
    reason: Reason | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class DeadMessageState(Response, frozen=True):
    message_id: str
    state: str


class DeadMessage(Response, frozen=True):
    """A dead letter.

    `attempt` counts its deliveries. `reason` says why delivery stopped. `error` is that of the last failed attempt,
    even if its lease expired.
    """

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
    """List the dead letters of a queue, oldest first.

    `reason` filters by exact match. A page has fewer than `limit` messages if their payloads are large.
    """
    queue = queues.find(view, request.mailbox_id)
    found, cursor = page(
        view.rows(MESSAGES),
        DEAD_IN_QUEUE,
        queue.id,
        request.limit,
        request.cursor,
        matches=lambda message: request.reason in (None, message.reason) and runs.is_visible(view, message),
    )
    return DeadMessages([_dead_letter_view(message) for message in found], cursor)


@operation(
    "messages.requeue",
    "POST /messages/{messageId}/requeue",
    drains=False,
    audit=Audit.FULL,
    errors=(NOT_FOUND, CONFLICT, BACKLOG_FULL),
    events=("message.lapsed", "message.dead", "message.requeued", *backlog.SWEPT_EVENTS),
)
def requeue(context: Context, request: DeadLetterRequest) -> DeadMessageState:
    """Requeue a dead letter at the back of its queue, with its attempt count reset.

    Fails with CONFLICT if the message is not a dead letter, its run has ended or its deadline has passed.
    """
    message = _find_dead(context, request.message_id)
    if (cause := obstacle(context, message)) is not None:
        raise ApiError(CONFLICT, f"failed to requeue message {message.id}: {cause}")
    backlog.require_capacity(context, queues.find(context, message.mailbox_id), 0)
    return DeadMessageState(message.id, lifecycle.requeue(context, message).state)


def obstacle(view: View, message: Message) -> str | None:
    """Return why a dead letter cannot be requeued, with the remedy, or None if it can."""
    if cancellation_reason(view, message) is not None:
        return "its run has ended; send its payload in an active run"
    if message.deadline_ms is not None and message.deadline_ms <= view.wall_now_ms:
        return "its deadline has passed; send its payload again"
    return None


@operation(
    "messages.discard",
    "POST /messages/{messageId}/discard",
    idempotent=True,
    urgent=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND, CONFLICT),
    events=("message.lapsed", "message.dead", "message.discarded"),
)
def discard(context: Context, request: DeadLetterRequest) -> DeadMessageState:
    """Discard a dead letter.

    Discarding it again has no effect.
    """
    message = lifecycle.find(context, request.message_id)
    if message.state != DISCARDED:
        message = lifecycle.discard(context, _find_dead(context, request.message_id))
    return DeadMessageState(message.id, message.state)


def _find_dead(context: Context, message_id: str) -> Message:
    """Update the message's record and return it if it is a dead letter. Raises NOT_FOUND or CONFLICT."""
    message = lifecycle.catch_up(context, lifecycle.find(context, message_id))
    if message.state != DEAD:
        state = public_state(message, MessageStatus(message.state))
        raise ApiError(CONFLICT, f"message {message_id} is {state}, not a dead letter")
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
CAUSES_MAX = 100  # reasons per response


class ListCauses(Request, frozen=True):
    mailbox_id: Id


class DeadLetterBatch(Request, frozen=True):
    """Request to change up to `limit` dead letters. `reason` filters by exact match."""

    mailbox_id: Id
    reason: Reason | None = None
    limit: Annotated[int, Meta(ge=1, le=BATCH_MAX)] = BATCH_MAX
    cursor: Cursor | None = None


class Cause(Response, frozen=True):
    """The dead letters that share a reason. `example` is the ID of the newest one."""

    reason: str
    count: int
    oldest_at: str
    newest_at: str
    example: str


class Causes(Response, frozen=True):
    """Dead letters grouped by reason.

    `partial` is true if there are more dead letters or reasons than one response covers.
    """

    causes: list[Cause]
    partial: bool


class ManyChanged(Response, frozen=True):
    """The result of a bulk request.

    `skipped` counts the dead letters or failed tasks that were left as they are. `nextCursor` continues the operation,
    and is null after the last batch.
    """

    changed: int
    skipped: int
    next_cursor: str | None


@query("messages.dead-causes", "GET /mailboxes/{mailboxId}/dead/causes", errors=(NOT_FOUND,))
def causes(view: View, request: ListCauses) -> Causes:
    """Count the dead letters of a queue by reason, most frequent first."""
    queue = queues.find(view, request.mailbox_id)
    found: dict[str, list[Message]] = {}
    dead = view.rows(MESSAGES).ordered(DEAD_IN_QUEUE, queue.id)
    for message in islice(dead, EXAMINED_MAX):
        if runs.is_visible(view, message):
            found.setdefault(message.reason, []).append(message)
    ranked = sorted((_cause(reason, dead) for reason, dead in found.items()), key=lambda one: (-one.count, one.reason))
    partial = len(ranked) > CAUSES_MAX or view.rows(MESSAGES).count(DEAD_IN_QUEUE, queue.id) > EXAMINED_MAX
    return Causes(ranked[:CAUSES_MAX], partial)


def _cause(reason: str, dead: list[Message]) -> Cause:
    times = [message.ended_at_ms or 0 for message in dead]
    return Cause(reason, len(dead), time_text(min(times)), time_text(max(times)), dead[-1].id)


@operation(
    "messages.requeue-many",
    "POST /mailboxes/{mailboxId}/dead/requeue",
    drains=False,
    audit=Audit.FULL,
    errors=(NOT_FOUND, BACKLOG_FULL),
    events=("message.requeued", *backlog.SWEPT_EVENTS),
)
def requeue_many(context: Context, request: DeadLetterBatch) -> ManyChanged:
    """Requeue up to 100 dead letters at the back of their queue, with their attempt counts reset.

    `reason` filters by exact match. To continue, repeat the request with `cursor` set to `nextCursor`. The batch stops
    early if the queue becomes full. Fails with BACKLOG_FULL if no message fits.
    """
    queue = queues.find(context, request.mailbox_id)

    def again(message: Message) -> bool:
        if obstacle(context, message) is not None:
            return False
        backlog.require_capacity(context, queue, 0)
        lifecycle.requeue(context, message)
        return True

    return _apply_batch(context, request, again)


@operation(
    "messages.discard-many",
    "POST /mailboxes/{mailboxId}/dead/discard",
    urgent=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND,),
    events=("message.discarded",),
)
def discard_many(context: Context, request: DeadLetterBatch) -> ManyChanged:
    """Discard up to 100 dead letters.

    `reason` filters by exact match. To continue, repeat the request with `cursor` set to `nextCursor`.
    """
    queues.find(context, request.mailbox_id)
    return _apply_batch(context, request, lambda message: lifecycle.discard(context, message).state == DISCARDED)


def _apply_batch(context: Context, request: DeadLetterBatch, change: Callable[[Message], bool]) -> ManyChanged:
    """Apply `change` to the next page of matching dead letters.

    `change` returns False to skip a message. An API error ends the batch, and is raised only if nothing has changed.
    """
    reason = request.reason
    found, cursor = page(
        context.rows(MESSAGES),
        DEAD_IN_QUEUE,
        request.mailbox_id,
        request.limit,
        request.cursor,
        matches=lambda message: reason in (None, message.reason) and runs.is_visible(context, message),
        by_size=False,  # a batch is small, and dead letters are in memory
        on_row=context.search,
    )
    changed = skipped = 0
    for position, message in enumerate(found):
        try:
            done = change(message)
        except ApiError:
            if not changed:
                raise
            cursor = encode_cursor(DEAD_IN_QUEUE.order(found[position - 1]))
            break
        changed += done
        skipped += not done
    return ManyChanged(changed, skipped, cursor)
