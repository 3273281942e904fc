"""Deliveries: a message or task is leased to somebody, who renews the lease, and hands it back with or without success.

What came with a delivery (units of pools, reserved money) lives as long as its lease. Attempts are counted when they
begin, so that one that kills whoever works on it comes to an end.
"""

from __future__ import annotations

from typing import Any

import msgspec

from runstate_statemachine.core.context import Context
from runstate_statemachine.leasing import leases
from runstate_statemachine.primitives.queues import activity as queue_activity
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    ATTEMPTS,
    CANCELLED,
    COMPLETED,
    DELIVERED,
    LEASED,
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

RETRY_MS_MAX = 3_600_000  # of a delay that grew with each attempt


def deliver(
    context: Context,
    message: Message,
    *,
    through: str,
    holder: str,
    session: str,
    seconds: int,
    taken: AcquiredResources,
) -> Message:
    """Lease a ready message to somebody; the only place where a delivery begins.

    through: the run that was named. taken: what comes with it. Raises CONCURRENCY_LIMITED.
    """
    assert message.state == READY, message
    agent_limit.require_capacity(context, holder, session)
    before = _previous_attempt(message)
    generation = 1 if message.lease is None else message.lease.generation + 1
    lease = leases.grant(context, message.id, generation, holder, session, seconds)
    leased = context.rows(MESSAGES).put(
        msgspec.structs.replace(
            message,
            state=LEASED,
            attempt=message.attempt + 1,
            lease=lease,
            through=through,
            grants=taken.grants,
            reservations=taken.reservations,
            returned=b"",
        )
    )
    context.delivered_id = message.id
    emit(context, DELIVERED, leased, **before)
    queue_activity.record_activity(context, message.mailbox_id)
    return leased


def _previous_attempt(message: Message) -> dict[str, Any]:
    """Who worked on it before, and how that ended, as the event of the next delivery tells it."""
    if not message.attempt or message.lease is None or message.returned == UNDELIVERED:
        return {}
    return {"previousHolder": message.lease.holder, "previousEnd": "RETURNED" if message.returned else "LAPSED"}


def take_slot(context: Context, message: Message) -> Message:
    """Count a task that is being admitted at its work limit, until it ends."""
    limit = context.rows(work_limits.LIMITS)[message.limit_id]
    work_limits.take(context, limit, message.task_id, message.scope_id)
    return context.rows(MESSAGES).put(msgspec.structs.replace(message, slot=True))


def renew(context: Context, message: Message, seconds: int | None) -> Message:
    """Hold a delivery for longer, with the units that came with it. Raises LEASE_RENEWALS_EXHAUSTED."""
    assert message.state == LEASED, message
    assert message.lease is not None
    lease = leases.renewed(context, message.lease, seconds)
    queue_resources.renew(context, message.grants, lease.seconds)
    return context.rows(MESSAGES).put(msgspec.structs.replace(message, lease=lease))


def complete(context: Context, message: Message, outcome: bytes | None, returned: bytes) -> Message:
    """End a delivery with success. outcome: of a task. returned: digest of the call."""
    assert message.state == LEASED, message
    return lifecycle.finish(
        context, message, SUCCEEDED if message.task else COMPLETED, "", outcome=outcome, returned=returned
    )


def fail(
    context: Context, message: Message, *, retry: bool, error: str | None, delay_seconds: int | None, returned: bytes
) -> Message:
    """End a delivery that came to nothing. retry: whether another attempt is wanted, after delay_seconds."""
    assert message.state == LEASED, message
    said = f"handler_error: {error}" if error else ""
    if (pending := cancellation_reason(context, message)) is not None:
        return lifecycle.finish(context, message, CANCELLED, pending, error=error, returned=returned)
    mailbox = context.rows(QUEUES)[message.mailbox_id]
    if not retry or message.attempt >= mailbox.max_attempts:
        return lifecycle.give_up(
            context, message, said or (ATTEMPTS if retry else REJECTED), error=error, returned=returned
        )
    delay_ms = _retry_delay_ms(context, mailbox, message) if delay_seconds is None else delay_seconds * 1000
    message = lifecycle.put_back(context, message, delay_ms, error=error, returned=returned)
    facts: dict[str, Any] = {} if error is None else {"error": error}
    emit(context, RETRIED, message, delayMs=delay_ms, **facts)
    return message


def _retry_delay_ms(context: Context, mailbox: Queue, message: Message) -> int:
    """Doubled with each attempt, and then between half of that and all of it, so that not all come back at once."""
    base_ms = mailbox.retry_delay_seconds * 1000
    grown_ms = min(base_ms << min(message.attempt - 1, 20), max(RETRY_MS_MAX, base_ms))
    return grown_ms - context.random_below(grown_ms // 2 + 1) if grown_ms else 0
