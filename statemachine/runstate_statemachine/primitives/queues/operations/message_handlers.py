"""API operations that send and read messages, and that complete (ack), nack or renew a delivery.

An ack or nack is idempotent: a retry with the same token and content gets the same response until the message is
redelivered. Any other request with an outdated token fails with STALE_CLAIM, as does any request after the message was
cancelled or expired. An ended run rejects sends and renewals, but still accepts acks and nacks.

Reads never return a token. Only the worker that received the delivery has it.
"""

from hashlib import blake2b
from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from runstate_statemachine.core import steps
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation, query
from runstate_statemachine.leasing import leases
from runstate_statemachine.primitives.queues import backlog, deliveries, lifecycle
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.builds import Decline
from runstate_statemachine.primitives.queues.causes import ErrorSource, FailureCause
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES, TASK_END_GROUP_EVENTS
from runstate_statemachine.primitives.queues.operations import keyed_tasks
from runstate_statemachine.primitives.queues.records import (
    BY_KEY,
    CANCELLED,
    CANCELLED_BY_CALLER,
    DEAD,
    EXPIRED,
    FAILED,
    GROUP_FINALIZED,
    LEASED,
    TASK_STATE_NAMES,
    UNDELIVERED,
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
    DelayMs,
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
    """A message or task.

    `attempt` is the number of the current or last delivery. `payload` is present until the message reaches a final
    state. `reason` says why it ended. `error` and `traceback` are those of the last failed attempt.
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
    traceback: str | UnsetType = UNSET


@query("messages.get", "GET /messages/{messageId}", errors=(NOT_FOUND,))
def get(view: View, request: GetMessage) -> MessageView:
    """Get a message or task by its message ID.

    Fails with NOT_FOUND once an ended message is past its retention period.
    """
    return message_view(view, lifecycle.find(view, request.message_id))


def public_state(message: Message, now: MessageStatus) -> str:
    """Return the state name that the API reports. Tasks use PENDING and RUNNING for the unsettled states."""
    return TASK_STATE_NAMES.get(now.state, now.state) if message.task else now.state


def message_view(view: View, message: Message) -> MessageView:
    """Return the API representation of a message."""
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
        traceback=message.traceback,
    )


ERROR_LENGTH_MAX = 4_096  # characters; longer errors are truncated
TRACEBACK_BYTES_MAX = 8_192  # a longer traceback loses its start, because the end names the error

# Explains the reasons for which the cluster cancels work. Released TypeScript SDKs look for "run has ended".
RUN_END_TEXTS = {
    runs.ENDED_REASON: "its run has ended",
    GROUP_FINALIZED: "its group was finalized and its run has ended",
}

# Events that releasing a delivery's resources can emit.
RELEASE_EVENTS = ("grant.released", "grant.lapsed", "permit.waiter-signaled")
COMPLETE_EVENTS = ("message.completed", "task.succeeded", "task.failed", *RELEASE_EVENTS, *TASK_END_GROUP_EVENTS)


class SendMessage(Request, frozen=True):
    mailbox_id: Id
    scope_id: Id
    payload: Payload
    work_key: Key | None = None
    deadline: Time | None = None
    delay_seconds: DelaySeconds = 0
    priority: Priority = 0


class MessageResult(Request, frozen=True):
    """The result of a task. `payload` becomes the task's `outcome`."""

    payload: Payload


class CompleteMessage(Request, frozen=True):
    message_id: Id
    token: Token
    result: MessageResult | None = None
    finish_scope_id: Id | None = None


class CompleteMessages(Request, frozen=True):
    messages: Annotated[list[CompleteMessage], Meta(min_length=1, max_length=steps.ITEMS_MAX)]


class NackMessage(Request, frozen=True):
    message_id: Id
    token: Token
    retry: bool
    error: str | None = None
    delay_seconds: DelaySeconds | None = None
    delay_ms: DelayMs | None = None
    traceback: str | None = None
    discard_input: bool = False
    cause: FailureCause | None = None
    error_source: ErrorSource | None = None
    decline: Decline | None = None


class RenewMessage(Request, frozen=True):
    message_id: Id
    token: Token
    lease_seconds: LeaseSeconds | None = None


class MessageSent(Response, frozen=True):
    """A sent message. `created` is false if the work key matched an existing message."""

    message_id: str
    state: str
    created: bool


class MessageSettled(Response, frozen=True):
    """An acknowledged delivery. `taskId` and `state` are present if the message is a task."""

    message_id: str
    task_id: str | UnsetType = UNSET
    state: str | UnsetType = UNSET
    declined: bool | UnsetType = UNSET


class Completion(Response, frozen=True):
    """The result for one message: `errorCode` if it was not completed, and otherwise `taskId` and `state` of a task."""

    message_id: str
    task_id: str | UnsetType = UNSET
    state: str | UnsetType = UNSET
    error_code: str | UnsetType = UNSET


class MessagesCompleted(Response, frozen=True):
    """The results for a prefix of the request's messages, in the same order."""

    messages: list[Completion]


class MessageRenewed(Response, frozen=True):
    lease_expires_at: str
    generation: int


# ---------------------------------------------------------------------- sending


@operation(
    "messages.send",
    "POST /mailboxes/{mailboxId}/messages",
    drains=False,
    audit=Audit.NONE,
    statuses=(200, 201),
    errors=(NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED, BACKLOG_FULL),
    events=("message.sent", *backlog.SWEPT_EVENTS),
)
def send(context: Context, request: SendMessage) -> MessageSent:
    """Send a message to a queue, in a run.

    If the run already has a message with this `workKey` in the queue, the response is that message. A higher `priority`
    is delivered first; in an INBOX it must be 0. Fails with BACKLOG_FULL if the queue has reached its `backlogLimit`.
    """
    run = runs.require_active(context, request.scope_id)
    queue = queues.find(context, request.mailbox_id)
    if request.work_key is not None:
        context.keyed = None  # the work key deduplicates retries, so no idempotency record is needed
        found = context.rows(MESSAGES).find(BY_KEY, (run.id, queue.id, request.work_key))
        if found is not None:
            lifecycle.extend_retention(context, found)
            return MessageSent(found.id, effective_status(context, found).state, created=False)
    backlog.require_capacity_in_run(context, queue, run, request.priority)
    message = lifecycle.build(
        context,
        queue,
        run,
        task=False,
        key=request.work_key or "",
        payload=bytes(request.payload),
        priority=request.priority,
        delay_ms=request.delay_seconds * 1000,
        deadline_ms=None if request.deadline is None else time_ms(request.deadline),
    )
    lifecycle.add(context, message)
    context.mark_created()
    return MessageSent(message.id, effective_status(context, message).state, created=True)


# ---------------------------------------------------------------------- deliveries


@operation(
    "messages.complete",
    "POST /messages/{messageId}/complete",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM,),
    events=COMPLETE_EVENTS,
    later_fields={"finish_scope_id": 4},
)
def complete(context: Context, request: CompleteMessage) -> MessageSettled:
    """Acknowledge a message or task as successfully processed.

    For a task, `result.payload` becomes the outcome. For a plain message, `result` is ignored. If `finishScopeId` is
    the message's run or an ancestor, that run is completed in the same operation. A top-level run stays active
    while a descendant with a key has an unfinished task. A task that has yet to receive an `offer` becomes FAILED
    instead, and its run stays active.
    """
    return _complete(context, request)


def _complete(context: Context, request: CompleteMessage) -> MessageSettled:
    outcome = None if request.result is None else bytes(request.result.payload)
    digest = request_digest("complete", outcome)
    message = find_by_token(context, request.message_id, request.token)
    if not is_retry(context, message, digest):
        message = deliveries.complete(
            context, _require_leased(context, message), outcome if message.task else None, digest
        )
        if request.finish_scope_id is not None and request.finish_scope_id in message.path and message.state != FAILED:
            run = runs.find(context, request.finish_scope_id)
            if runs.effective(context, run) == runs.ACTIVE and not _serves_others(context, run):
                runs.end(context, run, runs.COMPLETED)
    return settled_response(message)


def _serves_others(context: Context, run: runs.Run) -> bool:
    """The SDKs check this when a handler finishes its worker's run, but another request may have arrived since."""
    return context.feature_level >= 9 and run.parent_id is None and keyed_tasks.has_unfinished(context, run)


@operation(
    "messages.complete-many",
    "POST /messages/complete-many",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    events=COMPLETE_EVENTS,
    since=2,
    later_fields={"messages.finishScopeId": 4},
)
def complete_many(context: Context, request: CompleteMessages) -> MessagesCompleted:
    """Acknowledge up to 256 messages or tasks, each as `POST /messages/{messageId}/complete` does.

    They succeed or fail independently. One whose lease was lost has the `errorCode` STALE_CLAIM. The response can cover
    only the first messages. Send the others again: they were not completed.
    """
    results = []
    for item in steps.bounded(context, request.messages):
        settled = steps.run_step(context, _complete, item)
        if isinstance(settled, ApiError):
            results.append(Completion(item.message_id, error_code=settled.error.code))
        else:
            results.append(Completion(settled.message_id, settled.task_id, settled.state))
    return MessagesCompleted(results)


@operation(
    "messages.nack",
    "POST /messages/{messageId}/nack",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(STALE_CLAIM,),
    events=(
        "message.retried",
        "message.dead",
        "message.discarded",
        "message.cancelled",
        "task.retried",
        "task.declined",
        "task.failed",
        "task.cancelled",
        *RELEASE_EVENTS,
        *TASK_END_GROUP_EVENTS,
    ),
    later_fields={"delay_ms": 2, "traceback": 2, "discard_input": 2, "cause": 4, "error_source": 8, "decline": 8},
)
def nack(context: Context, request: NackMessage) -> MessageSettled:
    """Report that processing a message or task failed.

    With `retry: true`, the message is redelivered after `delayMs` or `delaySeconds`, by default after the queue's
    backoff. With `retry: false`, or after the last attempt, a task becomes FAILED and a plain message becomes a dead
    letter. `error` is truncated to 4,096 characters, and `traceback` to its last 8 KiB. A task that fails keeps its
    input for a retry, unless `discardInput` is true. Readers of the task get `cause` until its next attempt fails.
    `errorSource` blames a model's `provider`, a `replay` that has diverged, or a `child` task that has failed.

    With `decline`, a task does not fail. It becomes ready for other builds instead, with all its attempts, and the
    response has `declined`.
    """
    error = None if request.error is None else request.error[:ERROR_LENGTH_MAX]
    traceback = (request.traceback or "").encode()[-TRACEBACK_BYTES_MAX:].decode(errors="ignore")
    delay_ms = request.delay_ms
    later: tuple[object, ...] = (traceback, delay_ms, request.discard_input)
    if later == ("", None, False):
        later = ()  # stored digests must not change
    cause = UNSET if request.cause is None else request.cause.stored()
    digest = request_digest("nack", request.retry, error, request.delay_seconds, *later, *(cause or ()))
    if delay_ms is None and request.delay_seconds is not None:
        delay_ms = request.delay_seconds * 1000
    message = find_by_token(context, request.message_id, request.token)
    if not is_retry(context, message, digest):
        message = deliveries.fail(
            context,
            _require_leased(context, message),
            retry=request.retry,
            error=error,
            traceback=traceback or UNSET,
            cause=cause,
            error_source=request.error_source or UNSET,
            delay_ms=delay_ms,
            discard_input=request.discard_input,
            decline=request.decline,
            returned=digest,
        )
    is_declined = request.decline is not None and message.declined_by is not UNSET and message.attempt == 0
    return msgspec.structs.replace(settled_response(message), declined=is_declined or UNSET)


@operation(
    "messages.renew",
    "POST /messages/{messageId}/renew",
    idempotent=True,
    urgent=True,
    renews=lambda view, request: find_by_token(view, request.message_id, request.token).lease,
    audit=Audit.NONE,
    errors=(STALE_CLAIM, SCOPE_CANCELLED, DEADLINE_EXCEEDED, LEASE_RENEWALS_EXHAUSTED),
)
def renew(context: Context, request: RenewMessage) -> MessageRenewed:
    """Renew the lease of a delivery and of its pool units.

    `leaseSeconds` counts from now and defaults to the previous duration. Fails with SCOPE_CANCELLED or
    DEADLINE_EXCEEDED if the run that the worker polled has ended, and with STALE_CLAIM if only the message's own run
    has. In both cases the worker can still complete or nack the message until the lease expires.
    """
    message = find_leased(context, request.message_id, request.token)
    runs.require_active(context, message.through)
    if (reason := cancellation_reason(context, message)) is not None:
        raise ApiError(STALE_CLAIM, f"failed to renew the lease: {not_needed(message, reason)}")
    lease = deliveries.renew(context, message, request.lease_seconds).lease
    assert lease is not None
    return MessageRenewed(context.lease_text(lease.deadline_ms), lease.generation)


def not_needed(message: Message, reason: str) -> str:
    """Return why a worker should stop a delivery that is still leased."""
    cause = RUN_END_TEXTS.get(reason, reason)
    return f"the {_noun(message)} is no longer needed, because {cause}; complete or nack it before the lease expires"


def find_leased(view: View, message_id: str, token: str) -> Message:
    """Return the message if the token is that of its current delivery. Raises STALE_CLAIM."""
    return _require_leased(view, find_by_token(view, message_id, token))


def find_by_token(view: View, message_id: str, token: str) -> Message:
    """Return the message if the token is that of its last delivery, which may have ended. Raises STALE_CLAIM."""
    message = view.rows(MESSAGES).get(message_id)
    if message is None or message.lease is None or message.lease.token != token:
        raise leases.stale()
    if not runs.is_visible(view, message):
        raise leases.stale()
    return message


def _require_leased(view: View, message: Message) -> Message:
    """Return the message if its last delivery is still leased. Raises STALE_CLAIM."""
    status = effective_status(view, message)
    if status.state != LEASED:
        raise leases.stale(end_of_delivery(message, status))
    return message


def end_of_delivery(message: Message, status: MessageStatus) -> str:
    """Return why the last delivery of a message is no longer leased."""
    noun = _noun(message)
    if status.state == CANCELLED:
        if status.reason in RUN_END_TEXTS:
            return f"the {noun} was cancelled because {RUN_END_TEXTS[status.reason]}"
        return f"the {noun} was cancelled" + ("" if status.reason == CANCELLED_BY_CALLER else f": {status.reason}")
    if status.state == EXPIRED:
        return f"the {noun}'s deadline has passed"
    if message.returned == UNDELIVERED:
        return "the delivery was rolled back"
    if message.postponed:
        return f"the {noun} was postponed"
    if message.returned:
        return f"the {noun} was already completed or nacked"
    return "the lease expired" if message.attempt else "the message was requeued"


def _noun(message: Message) -> str:
    return "task" if message.task else "message"


def is_retry(view: View, message: Message, digest: bytes) -> bool:
    """Return whether the request repeats the last ack or nack, with no cancellation or expiry since then."""
    if message.returned != digest:
        return False
    return message.state == effective_status(view, message).state or effective_status(view, message).state not in (
        CANCELLED,
        EXPIRED,
    )


def request_digest(*digest: object) -> bytes:
    return blake2b(msgspec.msgpack.encode(digest), digest_size=16).digest()


def settled_response(message: Message) -> MessageSettled:
    if not message.task:
        return MessageSettled(message.id)
    return MessageSettled(message.id, message.task_id, public_state(message, MessageStatus(message.state)))
