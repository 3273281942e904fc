"""Messages and tasks: what becomes of one from the moment it is sent to its end. How they come is in
`arrivals`, how they are worked on in `deliveries`, who gets which one in `selection`.

    READY <-> LEASED -> an end        READY, DELAYED -> CANCELLED, EXPIRED
    READY <- DELAYED <- LEASED        LEASED -> DEAD -> READY, DISCARDED

One that somebody works on is leased to that one, and what came with the delivery lives as long as the lease. An end is
reached once, in `finish`, which refuses a second. Deadlines of messages are wall time, delays and leases lease time.

A run that ended hands out nothing more: what is pending there is cancelled, at once for every reader (`seen`), and in
bounded steps as records. What is leased there can still be handed back; what is not comes to the same end.

How messages and tasks come into a mailbox: sent, submitted, or sent through it once more.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.queues import activity as queue_activity
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues.records import (
    ATTEMPTS,
    CANCELLED,
    COMPLETED,
    DEAD,
    DEADLINE,
    DELAYED,
    DISCARDED,
    EXPIRED,
    FAILED,
    IN_RUN,
    INDEXES,
    LEASE_EXPIRED,
    LEASED,
    MESSAGE_FINAL_STATES,
    PENDING_IN_RUN,
    READY,
    REQUEUED,
    SENT,
    SUCCEEDED,
    TASK_FINAL_STATES,
    UNSETTLED,
    Message,
    cancellation_reason,
    dispatch_topics,
    effective_status,
    emit,
    id_of,
    message_id_of,
    subtree_partition,
    weight,
)
from runstate_statemachine.primitives.queues.resources import ResourceRequirements
from runstate_statemachine.primitives.queues.state import INBOX, QUEUES, Queue
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS, Run
from runstate_statemachine.schema.errors import NOT_FOUND, ApiError
from runstate_statemachine.store.tables import Due, Table, Topic
from runstate_statemachine.tenancy.spaces import USES_NOTED_MS, key_retention_ms

RETENTION_MS = 5 * 60_000  # wall time for which a plain message without a key is known after its end
PURGE_GRANULARITY_MS = 10_000  # what ends within it is forgotten at one time, and so stands in one slot of what is due

GROUP_FINALIZED_EVENTS = ("group.finalized", "scope.completed")  # what a decision tells
TASK_END_GROUP_EVENTS = (
    "group.rejected",
    *GROUP_FINALIZED_EVENTS,
)  # what the end of a task may bring about in its groups

TaskEndedHook = Callable[[Context, Message], None]
# Replicas must agree on this order: the hook of groups branches on how many records the entry has changed so far.
TASK_ENDED_ORDER = ("subscriptions", "groups")
_TASK_ENDED_HOOKS: dict[str, TaskEndedHook] = {}


def on_task_ended(name: str, hook: TaskEndedHook) -> None:
    """Register a hook that runs in the operation that ends a task. name: its position in TASK_ENDED_ORDER."""
    assert name in TASK_ENDED_ORDER, name
    assert name not in _TASK_ENDED_HOOKS, name
    _TASK_ENDED_HOOKS[name] = hook


# ---------------------------------------------------------------------- what becomes of a delivery that ends


def _expire_lease(context: Context, message: Message) -> None:
    """A delivery was not renewed in time: the next attempt may begin, if there is one."""
    assert message.state == LEASED, message
    emit(context, LEASE_EXPIRED, message)
    if (pending := cancellation_reason(context, message)) is not None:
        finish(context, message, CANCELLED, pending)
    elif message.attempt >= context.rows(QUEUES)[message.mailbox_id].max_attempts:
        give_up(context, message, ATTEMPTS)
    else:
        put_back(context, message, 0)


def put_back(context: Context, message: Message, delay_ms: int, **changes: Any) -> Message:
    """Put it back into its old place, from which it can be handed out after the delay."""
    _end_delivery(context, message)
    state, due_ms = (DELAYED, context.lease_now_ms + delay_ms) if delay_ms else (READY, 0)
    return context.rows(MESSAGES).put(
        msgspec.structs.replace(message, state=state, due_ms=due_ms, grants=(), reservations=(), **changes)
    )


def give_up(context: Context, message: Message, reason: str, **changes: Any) -> Message:
    """There is no further attempt: a task has failed, a plain message is dead, or dropped where nobody wants those."""
    if message.task:
        return finish(context, message, FAILED, reason, **changes)
    if not context.rows(QUEUES)[message.mailbox_id].keeps_dead_letters:
        return finish(context, message, DISCARDED, reason, **changes)
    _end_delivery(context, message)
    dead = context.rows(MESSAGES).put(
        msgspec.structs.replace(
            message,
            state=DEAD,
            reason=reason,
            grants=(),
            reservations=(),
            ended_at_ms=context.wall_now_ms,
            forget_at_ms=_retained_until_ms(context, message, dead=True),
            **changes,
        )
    )
    emit(context, DEAD, dead, reason=reason)
    return dead


# ---------------------------------------------------------------------- ending


def cancel(context: Context, message: Message, reason: str) -> Message:
    """End what has not ended, whether or not somebody works on it."""
    return finish(context, message, CANCELLED, reason)


def expire(context: Context, message: Message) -> Message:
    """End what has not ended by its deadline."""
    return finish(context, message, EXPIRED, DEADLINE)


def discard(context: Context, message: Message) -> Message:
    """Drop a dead message."""
    assert message.state == DEAD, message
    return finish(context, message, DISCARDED, message.reason)


def catch_up(context: Context, message: Message) -> Message:
    """The message as it is by now, also as a record: what time and its run have done to it is done."""
    ending = effective_status(context, message)
    if ending.state == message.state:
        return message
    if ending.state == EXPIRED:
        return expire(context, message)
    if message.state == LEASED:
        _expire_lease(context, message)
        return context.rows(MESSAGES)[message.id]
    if ending.state == CANCELLED:
        return cancel(context, message, ending.reason)
    assert ending.state == READY, (message, ending)
    return _make_ready(context, message)


def finish(context: Context, message: Message, state: str, reason: str, **changes: Any) -> Message:
    """Move a message into the state in which it stays; the only place where one ends."""
    assert message.state in UNSETTLED or message.state == DEAD, message
    assert state in (TASK_FINAL_STATES if message.task else MESSAGE_FINAL_STATES), state
    if state in (CANCELLED, EXPIRED):
        changes.setdefault("returned", b"")  # a hand-back that it ends otherwise than is not to be repeated any more
    _end_delivery(context, message, succeeded=state in (COMPLETED, SUCCEEDED))
    if message.slot:
        work_limits.free(context, message.task_id)
    ended = context.rows(MESSAGES).put(
        msgspec.structs.replace(
            message,
            state=state,
            reason=reason,
            payload=b"",
            through="",
            grants=(),
            reservations=(),
            slot=False,
            ended_at_ms=context.wall_now_ms,
            forget_at_ms=_retained_until_ms(context, message),
            **changes,
        )
    )
    emit(context, state, ended, held=message.state == LEASED, **({"reason": reason} if reason else {}))
    if ended.task:
        for name in TASK_ENDED_ORDER:
            _TASK_ENDED_HOOKS[name](context, ended)
    return ended


def _end_delivery(context: Context, message: Message, *, succeeded: bool = False) -> None:
    """A delivery, if there is one, is over: what came with it is free, and how long it took is noted."""
    queue_resources.release(context, message.grants, message.reservations)
    if message.state == LEASED and message.lease is not None:
        length_ms = context.lease_now_ms - message.lease.acquired_at_ms if succeeded else None
        queue_activity.record_activity(context, message.mailbox_id, length_ms)


def _retained_until_ms(context: Context, message: Message, dead: bool = False) -> int | None:
    """Wall time until which a message that ends now is known; None for as long as its run.

    What has a key is known as long as its run, for the key is taken that long, and so is what is dead, for somebody is
    to look at it; in a run that never ends, as long as the space keeps results.
    """
    if not message.key and not dead:
        return context.wall_now_ms + RETENTION_MS
    rows = context.rows(RUNS)
    if any(scope is not None and scope.deadline_ms is not None for scope in map(rows.get, message.path)):
        return None
    return -(-(context.wall_now_ms + key_retention_ms(context)) // PURGE_GRANULARITY_MS) * PURGE_GRANULARITY_MS


def extend_retention(context: Context, message: Message) -> None:
    """Note that the key of a message that ended was asked for, at most once an hour, so that it is kept for longer."""
    if message.key and message.forget_at_ms is not None:
        forget_at_ms = _retained_until_ms(context, message)
        if forget_at_ms is None or forget_at_ms - message.forget_at_ms >= USES_NOTED_MS:
            context.rows(MESSAGES).put(msgspec.structs.replace(message, forget_at_ms=forget_at_ms))
            context.unmetered_changes += 1


def _on_lease_deadline(context: Context, message: Message) -> None:
    """What lease time does to a message: it is ready, or its delivery lapses; unless it has ended before."""
    catch_up(context, message)


def _make_ready(context: Context, message: Message) -> Message:
    assert message.state == DELAYED, message
    return context.rows(MESSAGES).put(msgspec.structs.replace(message, state=READY, due_ms=0))


def _on_wall_deadline(context: Context, message: Message) -> None:
    """What wall time does to a message: its deadline passes, and once ended it is forgotten."""
    if message.state in UNSETTLED:
        catch_up(context, message)
    else:
        context.rows(MESSAGES).delete(message.id)


# ---------------------------------------------------------------------- looking


def find(view: View, message_id: str) -> Message:
    """The message of that id in the request's space, also one that is a task. Raises NOT_FOUND."""
    message = view.rows(MESSAGES).get(message_id)
    if message is None or message.space != view.space:
        raise ApiError(NOT_FOUND, f"there is no message {message_id!r} in this space, or it is known no more")
    return message


def find_task(view: View, task_id: str) -> Message:
    """The task of that id in the request's space. Raises NOT_FOUND."""
    message = view.rows(MESSAGES).get(message_id_of(task_id))
    if message is None or message.space != view.space or not message.task:
        raise ApiError(NOT_FOUND, f"there is no task {task_id!r} in this space, or it is known no more")
    return message


def topic(message_id: str) -> Topic:
    """What is touched when anything becomes of the message."""
    return (MESSAGES.name, message_id)


def subtree_topic(mailbox_id: str, scope_id: str) -> Topic:
    """What is touched when something in the mailbox may be handed out that could not be before, in the run or below."""
    return (MESSAGES.name, subtree_partition(mailbox_id, scope_id))


# ---------------------------------------------------------------------- the table


def _lease_due(message: Message) -> int:
    if message.state == LEASED and message.lease is not None:
        return message.lease.deadline_ms
    return message.due_ms


MESSAGES = Table(
    "messages",
    Message,
    key=lambda m: m.id,
    space=lambda m: m.space,
    weight=weight,
    also=dispatch_topics,
    settled=lambda m: m.ended_at_ms is not None and m.state != DEAD,
    indexes=INDEXES,
    due=(
        Due("messages.turn", "lease", at=_lease_due, run=_on_lease_deadline, states=(LEASED, DELAYED), lazy=True),
        Due(
            "messages.over",
            "wall",
            at=lambda m: m.deadline_ms if m.state in UNSETTLED else m.forget_at_ms,
            run=_on_wall_deadline,
        ),
    ),
)


def _cancel_pending(context: Context, scope_id: str, budget: int) -> int:
    found = list(islice(context.rows(MESSAGES).ordered(PENDING_IN_RUN, scope_id), budget))
    for message in found:
        catch_up(context, message)
    return len(found)


def _remove(context: Context, scope_id: str, budget: int) -> int:
    """Delete what is in a run that is forgotten. What somebody still works on there ends first."""
    rows = context.rows(MESSAGES)
    found = list(islice(rows.ordered(IN_RUN, scope_id), budget))
    for message in found:
        if message.state in UNSETTLED:
            message = cancel(context, message, runs.ENDED_REASON)
        rows.delete(message.id)
    return len(found)


cleanup_hooks.register_run("messages", end=_cancel_pending, remove=_remove)


def add(
    context: Context,
    mailbox: Queue,
    scope: Run,
    *,
    task: bool,
    key: str,
    payload: bytes,
    priority: int = 0,
    delay_seconds: int = 0,
    deadline_ms: int | None = None,
    wanted: ResourceRequirements | None = None,
    limit_id: str = "",
) -> Message:
    """Put a message or a task into a mailbox. key: "" for none, else one that the run has not yet."""
    number = context.number()
    ready_ms = context.lease_now_ms + delay_seconds * 1000
    message = context.rows(MESSAGES).put(
        Message(
            id=id_of(number),
            space=context.space,
            mailbox_id=mailbox.id,
            path=tuple(run.id for run in reversed(list(runs.lineage(context, scope)))),
            number=number,
            task=task,
            key=key,
            priority=priority,
            ready_ms=ready_ms,
            inbox=mailbox.mode == INBOX,
            state=DELAYED if delay_seconds else READY,
            payload=payload,
            created_at_ms=context.wall_now_ms,
            deadline_ms=deadline_ms,
            needs=wanted,
            limit_id=limit_id,
            due_ms=ready_ms,
        )
    )
    emit(context, SENT, message)
    return message


def requeue(context: Context, message: Message) -> Message:
    """Let a dead message go through its mailbox again, at the end of the line, as if it had never been delivered."""
    assert message.state == DEAD, message
    again = context.rows(MESSAGES).put(
        msgspec.structs.replace(
            message,
            state=READY,
            attempt=0,
            ready_ms=context.lease_now_ms,
            place=context.number(),
            reason="",
            returned=b"",
            ended_at_ms=None,
            forget_at_ms=None,
        )
    )
    emit(context, REQUEUED, again, held=False)
    return again
