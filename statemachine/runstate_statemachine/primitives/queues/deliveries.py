"""Deliveries: lease a message to a worker, renew the lease, and record success or failure.

Pool units and budget reservations acquired with a delivery follow its lease. An attempt is counted when it starts, so a
poison message that crashes its workers still runs out of attempts.
"""

from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import Context
from runstate_statemachine.leasing import leases
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories import waits
from runstate_statemachine.primitives.histories.records import FORMAT_MAX
from runstate_statemachine.primitives.queues import activity as queue_activity
from runstate_statemachine.primitives.queues import builds, lifecycle
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues.causes import ErrorSource, StoredCause
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    ATTEMPTS,
    CANCELLED,
    COMPLETED,
    DELIVERED,
    LEASED,
    POSTPONED,
    READY,
    REJECTED,
    RETRIED,
    SUCCEEDED,
    UNDELIVERED,
    Message,
    cancellation_reason,
    emit,
)
from runstate_statemachine.primitives.queues.resources import AcquiredResources
from runstate_statemachine.primitives.queues.state import QUEUES, Queue
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.tenancy import agent_limit

RETRY_MS_MAX = 3_600_000  # cap on exponential backoff


def deliver(
    context: Context,
    message: Message,
    *,
    through: str,
    holder: str,
    session: str,
    seconds: int,
    taken: AcquiredResources,
    history_format: int | None,
    build: str | None = None,
) -> Message:
    """Lease a ready message to a worker. This is the only function that starts a delivery.

    Args:
        through: ID of the run that the worker named.
        taken: Resources acquired for this delivery.
        history_format: The highest format that the worker can replay, if it is durable.
        build: The worker's build, if it has named one.

    Raises CONCURRENCY_LIMITED.
    """
    assert message.state == READY, message
    agent_limit.require_capacity(context, holder, session)
    before = _previous_attempt(message)
    lease = leases.grant(context, message.id, message.last_lease_generation + 1, holder, session, seconds)
    worker_format = min(history_format, FORMAT_MAX) if history_format and context.feature_level >= 5 else UNSET
    leased = lifecycle.transition(
        context,
        msgspec.structs.replace(
            message,
            state=LEASED,
            attempt=message.attempt + 1,
            lease=lease,
            through=through,
            grants=taken.grants,
            reservations=taken.reservations,
            returned=b"",
            postponed=UNSET,
            woken=UNSET,
            first_arrival=UNSET,
            awaits=UNSET,
            worker_format=worker_format,
            build=build if build and context.feature_level >= 9 else UNSET,
            parked=0 if message.parked else UNSET,  # see `dispatch_topics`
        ),
    )
    context.delivered_id = message.id
    emit(context, DELIVERED, leased, **before)
    queue_activity.record_activity(context, message.mailbox_id, worker_format or 0)
    return leased


def _previous_attempt(message: Message) -> dict[str, Any]:
    """Return the event fields that name the previous holder and say how its attempt ended."""
    if not message.attempt or message.lease is None or message.returned == UNDELIVERED:
        return {}
    return {"previousHolder": message.lease.holder, "previousEnd": "RETURNED" if message.returned else "LAPSED"}


def take_slot(context: Context, message: Message) -> Message:
    """Take a work limit slot for a task that is being admitted. The task keeps the slot until it ends."""
    limit = context.rows(work_limits.LIMITS)[message.limit_id]
    work_limits.take(context, limit, message.task_id, message.scope_id)
    return context.rows(MESSAGES).put(msgspec.structs.replace(message, slot=True))


def renew(context: Context, message: Message, seconds: int | None) -> Message:
    """Renew the lease of a delivery and of its pool grants. Raises LEASE_RENEWALS_EXHAUSTED."""
    assert message.state == LEASED, message
    assert message.lease is not None
    lease = leases.renewed(context, message.lease, seconds)
    queue_resources.renew(context, message.grants, lease.seconds)
    return context.rows(MESSAGES).put(msgspec.structs.replace(message, lease=lease))


def complete(context: Context, message: Message, outcome: bytes | None, returned: bytes) -> Message:
    """End a delivery successfully. `outcome` is a task's result, and `returned` is the digest of the request.

    A task with an unread offer fails instead. A worker cannot check that, because an offer can arrive at any time.
    """
    assert message.state == LEASED, message
    history = histories.find(context, message.history_id)
    if history is not None and (topic := waits.topic_of_unread_offer(context, history)) is not None:
        error = (
            f"the handler returned without reading a message that it had accepted from `offer` on topic {topic!r}. "
            "End the handler by calling `receive` for that topic with `close` and a timeout of 0 until it returns no "
            "message. Then retry the job."
        )
        report = {"traceback": UNSET, "cause": UNSET, "error_source": UNSET, "suspect": UNSET, "returned": returned}
        return lifecycle.give_up(context, message, error, error=error, **report)
    return lifecycle.finish(
        context, message, SUCCEEDED if message.task else COMPLETED, "", outcome=outcome, returned=returned
    )


def fail(
    context: Context,
    message: Message,
    *,
    retry: bool,
    error: str | None,
    traceback: str | UnsetType,
    cause: StoredCause | UnsetType,
    error_source: ErrorSource | UnsetType,
    delay_ms: int | None,
    discard_input: bool,
    decline: builds.Decline | None,
    returned: bytes,
) -> Message:
    """End a failed delivery. With `retry`, schedule another attempt if the run is active and attempts remain."""
    assert message.state == LEASED, message
    reason = f"handler_error: {error}" if error else ""
    report: dict[str, Any] = {
        "error": error,
        "traceback": traceback,
        "cause": cause,
        "error_source": error_source,
        "returned": returned,
        "suspect": UNSET,
    }
    if (pending := cancellation_reason(context, message)) is not None:
        return lifecycle.finish(context, message, CANCELLED, pending, **report)
    queue = context.rows(QUEUES)[message.mailbox_id]
    if not retry or message.attempt >= queue.max_attempts:
        if decline is not None and (message.history_format or (message.task and context.feature_level >= 9)):
            return builds.decline(context, message, decline, report)
        if discard_input and message.task:
            report["payload"] = b""
        return lifecycle.give_up(context, message, reason or (ATTEMPTS if retry else REJECTED), **report)
    if message.woken:
        delay_ms = 0
    elif delay_ms is None:
        delay_ms = _retry_delay_ms(context, queue, message)
    message = lifecycle.put_back(context, message, delay_ms, **report)
    facts: dict[str, Any] = {} if error is None else {"error": error}
    emit(context, RETRIED, message, delayMs=delay_ms, **facts)
    return message


def postpone(context: Context, message: Message, delay_ms: int, returned: bytes) -> Message:
    """End a delivery without using its attempt. The message is ready after the delay, or at once if it was woken."""
    assert message.state == LEASED, message
    if (pending := cancellation_reason(context, message)) is not None:
        return lifecycle.finish(context, message, CANCELLED, pending, returned=returned)
    delay_ms = 0 if message.woken or _missed_answer(context, message) else delay_ms
    emit(context, POSTPONED, message, delayMs=delay_ms)
    return lifecycle.put_back(
        context, message, delay_ms, attempt=message.attempt - 1, returned=returned, postponed=True, suspect=UNSET
    )


def _missed_answer(context: Context, task: Message) -> bool:
    """Return whether a wait's message arrived during the delivery, perhaps after the worker last looked for it.

    Earlier messages do not count. A worker that postpones the task before it reaches that wait would get it in a loop.
    """
    if task.first_arrival is UNSET or (history := histories.find(context, task.history_id)) is None:
        return False
    return waits.has_answer(context, history, task.first_arrival)


def _retry_delay_ms(context: Context, queue: Queue, message: Message) -> int:
    """Return an exponential backoff. Jitter shortens it by up to half, so that retries are spread out."""
    base_ms = queue.retry_delay_seconds * 1000
    grown_ms = min(base_ms << min(message.attempt - 1, 20), max(RETRY_MS_MAX, base_ms))
    return grown_ms - context.random_below(grown_ms // 2 + 1) if grown_ms else 0
