"""State transitions of messages and tasks, from creation to purging.

    READY <-> LEASED -> final state     READY, DELAYED -> CANCELLED, EXPIRED
    READY <- DELAYED <- LEASED          LEASED -> DEAD -> READY, DISCARDED

`finish` is the only transition to a final state, and asserts that it happens once. Message deadlines use wall time.
Delays and leases use lease time. Resources acquired with a delivery are held for as long as its lease.

An ended run delivers nothing more. Readers see its pending messages as cancelled immediately (`effective_status`), and
the sweep updates the records in bounded steps. A worker can still complete a message that it holds there. If the
delivery ends in any other way, the message is cancelled.

An ended message is deleted after its retention period, unless it is an earlier generation of a durable job that can
still run (`_continued_by`), or a postponed task or a failure hook needs it (`_is_awaited`).

`deliveries` starts and ends deliveries, and `dispatch` selects the next message.
"""

from collections.abc import Callable
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.primitives.budgets import reservations, task_costs
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.job_waits import state as job_waits
from runstate_statemachine.primitives.queues import activity as queue_activity
from runstate_statemachine.primitives.queues import partitions, suspects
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
    GROUP_FINALIZED,
    HELD_IN_RUN,
    IN_RUN,
    INDEXES,
    LEASE_EXPIRED,
    LEASED,
    MESSAGE_FINAL_STATES,
    PENDING_IN_RUN,
    READY,
    REQUEUED,
    RESUMABLE,
    SENT,
    SUCCEEDED,
    TASK_FINAL_STATES,
    UNSETTLED,
    WOKEN,
    Message,
    cancellation_reason,
    dispatch_topics,
    effective_status,
    emit,
    id_of,
    job_key,
    lease_expiry_error,
    message_id_of,
    size,
    subtree_place,
    weight,
)
from runstate_statemachine.primitives.queues.resources import ResourceRequirements
from runstate_statemachine.primitives.queues.state import INBOX, QUEUES, Queue
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, RUNS, Run
from runstate_statemachine.schema.errors import NOT_FOUND, ApiError
from runstate_statemachine.store.tables import Due, Table, Topic
from runstate_statemachine.tenancy.spaces import DAY_MS, USES_NOTED_MS, effective_retention_ms, key_retention_ms

RETENTION_MS = 5 * 60_000  # wall time for which an ended message without a key is retained
EXPIRED_RETENTION_MS = 15 * 60_000  # wall time for which a task can still be read by its ID after its TTL
PURGE_GRANULARITY_MS = 10_000  # purge times are rounded up to this, so that many share a deadline index slot
KEPT_GENERATION_MS = DAY_MS  # wall time between checks of whether a durable job still needs an earlier generation
SHORT_REASON_MAX = 32  # characters that a message's base weight covers, so that expiry cannot grow a full space

# Declared here and not with the groups, because the queue operations that can emit them are declared first.
event_types(
    group_rejected="a member's result was rejected, or its task did not succeed; `taskState` is the task's final state",
    group_finalized="a group was finalized; `outcome` is SUCCEEDED or FAILED, and `reason` says why",
)
GROUP_FINALIZED_EVENTS = ("group.finalized", "scope.completed")
# Events that the end of a task can cause in its groups.
TASK_END_GROUP_EVENTS = (
    "group.rejected",
    *GROUP_FINALIZED_EVENTS,
)

TaskEndedHook = Callable[[Context, Message], None]
# Replicas must agree on this order: the group hook branches on how many records the entry has changed so far.
TASK_ENDED_ORDER = ("subscriptions", "groups", "schedules", "job_waits", "owned_groups", "streams")
_TASK_ENDED_HOOKS: dict[str, TaskEndedHook] = {}
# Hooks for the end of a delivery, and for a deletion from a run that continues. A second one needs an explicit order.
DELIVERY_ENDED_HOOKS: list[TaskEndedHook] = []
DELETED_HOOKS: list[TaskEndedHook] = []
# Failure hooks register these. An observer gets a task's records from before and after its end, if the task has not
# succeeded or is a hook's own job. A check says whether an ended task is still needed.
FAILURE_OBSERVERS: list[Callable[[Context, Message, Message], None]] = []
KEEP_CHECKS: list[Callable[[View, Message], bool]] = []


def on_task_ended(name: str, hook: TaskEndedHook) -> None:
    """Register a hook that runs in the operation that ends a task. `name` must be listed in TASK_ENDED_ORDER."""
    assert name in TASK_ENDED_ORDER, name
    assert name not in _TASK_ENDED_HOOKS, name
    _TASK_ENDED_HOOKS[name] = hook


def transition(context: Context, message: Message) -> Message:
    """Store a message whose state has changed, and return its current record."""
    rows = context.rows(MESSAGES)
    if message.partition is UNSET:
        return rows.put(message)
    unused_turn = UNSET if message.state == LEASED else message.turn
    task = rows.put(msgspec.structs.replace(message, head=UNSET, turn=UNSET))
    partitions.update(context, rows, task, unused_turn)
    return rows[task.id] if task.state == READY else task


# ---------------------------------------------------------------------- unsuccessful deliveries


def _expire_lease(context: Context, message: Message) -> None:
    """End a delivery whose lease expired. The message becomes ready if its run is active and attempts remain."""
    assert message.state == LEASED, message
    assert message.lease is not None
    emit(context, LEASE_EXPIRED, message)
    max_attempts = context.rows(QUEUES)[message.mailbox_id].max_attempts
    report: dict[str, Any] = {}
    if context.feature_level >= 3:
        suspect = suspects.is_suspect(message, max_attempts) or UNSET
        report = {
            "error": lease_expiry_error(message.lease),
            "traceback": UNSET,
            "cause": UNSET,
            "error_source": UNSET,
            "suspect": suspect,
        }
    if (pending := cancellation_reason(context, message)) is not None:
        finish(context, message, CANCELLED, pending)
    elif message.attempt >= max_attempts:
        give_up(context, message, ATTEMPTS, **report)
    else:
        put_back(context, message, 0, **report)


def put_back(context: Context, message: Message, delay_ms: int, **changes: Any) -> Message:
    """End the delivery and return the message to its original queue position, to be redelivered after the delay."""
    _end_delivery(context, message, changes)
    state, due_ms = (DELAYED, context.lease_now_ms + delay_ms) if delay_ms else (READY, _ready_again_ms(context))
    return transition(
        context, msgspec.structs.replace(message, state=state, due_ms=due_ms, grants=(), reservations=(), **changes)
    )


def give_up(context: Context, message: Message, reason: str, **changes: Any) -> Message:
    """Stop retrying. A task fails. A plain message becomes a dead letter, or is discarded if the queue keeps none."""
    if message.task:
        return finish(context, message, FAILED, reason, **changes)
    if not context.rows(QUEUES)[message.mailbox_id].keeps_dead_letters:
        return finish(context, message, DISCARDED, reason, **changes)
    _end_delivery(context, message, changes)
    dead = context.rows(MESSAGES).put(
        msgspec.structs.replace(
            message,
            state=DEAD,
            reason=reason,
            long_reason=_is_long_reason(context, message, reason),
            grants=(),
            reservations=(),
            ended_at_ms=context.wall_now_ms,
            forget_at_ms=_retained_until_ms(context, message, DEAD),
            **changes,
        )
    )
    emit(context, DEAD, dead, reason=reason)
    return dead


# ---------------------------------------------------------------------- final states


def cancel(context: Context, message: Message, reason: str, *, keep_input: bool = False) -> Message:
    """Cancel an unsettled message, even if it is leased. A task that keeps its input can be retried."""
    return finish(context, message, CANCELLED, reason, keep_input=keep_input)


def cancel_for_group(context: Context, task: Message) -> Message:
    """Cancel an unsettled task as the end of its group's run would. A running one can still be completed."""
    if task.state == LEASED:
        return context.rows(MESSAGES).put(msgspec.structs.replace(task, unneeded=True))
    return cancel(context, task, GROUP_FINALIZED)


def expire(context: Context, message: Message) -> Message:
    """End an unsettled message whose deadline has passed."""
    return finish(context, message, EXPIRED, DEADLINE)


def discard(context: Context, message: Message) -> Message:
    """Discard a dead letter."""
    assert message.state == DEAD, message
    return finish(context, message, DISCARDED, message.reason)


def catch_up(context: Context, message: Message) -> Message:
    """Bring the stored record up to date with its effective status, and return it."""
    status = effective_status(context, message)
    if status.state == message.state:
        return message
    if status.state == EXPIRED:
        return expire(context, message)
    if message.state == LEASED:
        _expire_lease(context, message)
        return context.rows(MESSAGES)[message.id]
    if status.state == CANCELLED:
        return cancel(context, message, status.reason)
    assert status.state == READY, (message, status)
    return _make_ready(context, message)


def finish(
    context: Context,
    message: Message,
    state: str,
    reason: str,
    *,
    keep_input: bool = False,
    runs_hook: bool = True,
    **changes: Any,
) -> Message:
    """Move a message to a final state. This is the only function that does so."""
    assert message.state in UNSETTLED or message.state == DEAD, message
    assert state in (TASK_FINAL_STATES if message.task else MESSAGE_FINAL_STATES), state
    if state in (CANCELLED, EXPIRED):
        changes.setdefault("returned", b"")  # a retry of an earlier nack must now fail with STALE_CLAIM
    facts = {"reason": reason} if reason else {}
    if changes.get("error") is not None and context.feature_level >= 2:
        facts["error"] = changes["error"]
    if message.task and state != SUCCEEDED and context.feature_level >= 4:
        facts["queue"] = context.rows(QUEUES)[message.mailbox_id].name
    # A failed task keeps both, for inspection and for a retry.
    if not keep_input and (state != FAILED or context.feature_level < 2):
        changes |= {"payload": b"", "traceback": UNSET}
    if message.traceparent is not UNSET and changes.get("payload") == b"":
        changes |= {"traceparent": UNSET, "tracestate": UNSET}
    _end_delivery(context, message, changes, succeeded=state in (COMPLETED, SUCCEEDED))
    if message.slot:
        work_limits.free(context, message.task_id)
    ended = transition(
        context,
        msgspec.structs.replace(
            message,
            state=state,
            reason=reason,
            long_reason=_is_long_reason(context, message, reason),
            through="",
            grants=(),
            reservations=(),
            slot=False,
            ended_at_ms=context.wall_now_ms,
            forget_at_ms=_retained_until_ms(context, message, state),
            **changes,
        ),
    )
    emit(context, state, ended, held=message.state == LEASED, **facts)
    if ended.task:
        if message.state == LEASED:
            runs.note_result(context, ended.scope_id)
        if ended.history_id is not UNSET and state == SUCCEEDED:
            histories.succeed(context, ended.history_id, message.payload)
        if (state != SUCCEEDED and runs_hook) or ended.hook_for is not UNSET:
            for observe in FAILURE_OBSERVERS:
                observe(context, message, ended)
        for name in TASK_ENDED_ORDER:
            _TASK_ENDED_HOOKS[name](context, ended)
    return ended


def _is_long_reason(view: View, message: Message, reason: str) -> bool | UnsetType:
    """Return `long_reason` for a message that ends now. Discarding a dead letter must not add to its weight."""
    if message.state == DEAD:
        return message.long_reason
    return (len(reason) > SHORT_REASON_MAX and view.feature_level >= 4) or UNSET


def _end_delivery(context: Context, message: Message, changes: dict[str, Any], *, succeeded: bool = False) -> None:
    """Release the resources of the current delivery, if there is one, and record queue activity."""
    lease = message.lease if message.state == LEASED else None
    lease_left_ms = None
    if lease is not None and not changes.get("returned") and context.feature_level >= 4:  # the worker may be dead
        lease_left_ms = max(lease.deadline_ms - context.lease_now_ms, 0)
        reservations.end_with_handler(context, (message.space, message.id), lease_left_ms)
    queue_resources.release(context, message.grants, message.reservations, lease_left_ms)
    if lease is not None:
        length_ms = context.lease_now_ms - lease.acquired_at_ms if succeeded else None
        queue_activity.record_activity(context, message.mailbox_id, message.worker_format or 0, length_ms)
        for hook in DELIVERY_ENDED_HOOKS:
            hook(context, message)


def _retained_until_ms(context: Context, message: Message, state: str) -> int | None:
    """Return the wall time at which to purge a message that ends now, or None to purge it with its run.

    A keyed message is kept as long as its run, because the key deduplicates for that long. So is a dead letter, which
    an operator needs to inspect. If no run on the path has a deadline, the space's result retention applies instead.
    A TTL overrides this, except that a failed task is kept for the operator too.
    """
    if not message.key and state != DEAD:
        return context.wall_now_ms + RETENTION_MS
    if message.ttl_ms is not UNSET and state != FAILED:
        return after_ttl_ms(context, context.wall_now_ms, message.ttl_ms)
    for run in map(context.rows(RUNS).get, message.path):
        if run is not None and (run.deadline_ms is not None or run.keeps_tasks):
            return None
    return _round_up(context.wall_now_ms + key_retention_ms(context))


def after_ttl_ms(view: View, ended_at_ms: int, ttl_ms: int) -> int:
    """Return the wall time at which to purge results that have a TTL."""
    return _round_up(ended_at_ms + effective_retention_ms(view, ttl_ms + EXPIRED_RETENTION_MS))


def _round_up(purge_at_ms: int) -> int:
    return -(-purge_at_ms // PURGE_GRANULARITY_MS) * PURGE_GRANULARITY_MS


def extend_retention(context: Context, message: Message) -> None:
    """Extend the retention of an ended message whose key was used again. Writes at most once an hour."""
    if message.key and message.forget_at_ms is not None and message.ttl_ms is UNSET:
        forget_at_ms = _retained_until_ms(context, message, message.state)
        if forget_at_ms is None or forget_at_ms - message.forget_at_ms >= USES_NOTED_MS:
            context.rows(MESSAGES).put(msgspec.structs.replace(message, forget_at_ms=forget_at_ms))
            context.unmetered_changes += 1


def _on_lease_deadline(context: Context, message: Message) -> None:
    """Handle the end of a delay or lease, unless the message has already expired or been cancelled."""
    catch_up(context, message)


def _make_ready(context: Context, message: Message) -> Message:
    assert message.state == DELAYED, message
    return transition(context, msgspec.structs.replace(message, state=READY, due_ms=_ready_again_ms(context)))


def _ready_again_ms(view: View) -> int:
    """Return the `due_ms` of a message that becomes ready now. Diagnostics measure its age from then."""
    return view.lease_now_ms if view.feature_level >= 4 else 0


def wake(context: Context, task: Message) -> Message:
    """End a task's delay or, if it is running, the one that may follow. A ready task will start anyway."""
    if task.state == DELAYED:
        task = _make_ready(context, msgspec.structs.replace(task, ready_ms=min(task.ready_ms, context.lease_now_ms)))
    elif task.state == LEASED and not task.woken:
        task = context.rows(MESSAGES).put(msgspec.structs.replace(task, woken=True))
    else:
        return task
    emit(context, WOKEN, task, held=False)
    return task


def _on_wall_deadline(context: Context, message: Message) -> None:
    """Expire an unsettled message at its deadline, or purge an ended one after its retention period."""
    if message.state in UNSETTLED:
        catch_up(context, message)
    elif _continued_by(context, message) is not None or _is_awaited(context, message):
        _keep(context, message)
    else:
        _delete(context, message)


def _continued_by(view: View, task: Message) -> Message | None:
    """Return the newest generation of a retried durable job, if it can still run.

    Until then the earlier generations are kept, because links and handles reach the job through their IDs.
    """
    if task.retried_as is UNSET or view.feature_level < 5:
        return None
    newest = view.rows(MESSAGES).first(RESUMABLE, job_key(task))
    return newest if newest and runs.effective(view, view.rows(RUNS)[newest.scope_id]) == ACTIVE else None


def _is_awaited(view: View, task: Message) -> bool:
    """Return whether a hook needs a task, or a parent any generation of its job or the group in which that began."""
    if not task.task:
        return False
    if any(check(view, task) for check in KEEP_CHECKS):
        return True
    origin = view.rows(MESSAGES).get(message_id_of(task.origin_id)) if task.origin_id else None
    run_ids = (task.scope_id, (origin or task).scope_id)
    in_group = any(job_waits.is_kept(view, id_) and view.rows(RUNS)[id_].belongs_to_group for id_ in run_ids)
    return in_group or job_waits.is_kept(view, task.origin_id or task.task_id)


def _keep(context: Context, task: Message, **changes: Any) -> None:
    forget_at_ms = _round_up(context.wall_now_ms + KEPT_GENERATION_MS)
    context.rows(MESSAGES).put(msgspec.structs.replace(task, forget_at_ms=forget_at_ms, **changes))


def _delete(context: Context, message: Message) -> None:
    """Delete an ended message from a run that continues, in which its key can be used again."""
    if message.task and not message.key_released and context.feature_level >= 3:
        runs.raise_generation_floor(context, message.scope_id, message.last_lease_generation)
    if message.history_id is not UNSET:
        histories.delete_with(context, message.history_id, message.id)
    for hook in DELETED_HOOKS:
        hook(context, message)
    task_costs.forget(context, message.id)
    context.rows(MESSAGES).delete(message.id)


# ---------------------------------------------------------------------- lookups


def find(view: View, message_id: str) -> Message:
    """Return the message or task with this message ID in the request's space. Raises NOT_FOUND."""
    message = view.rows(MESSAGES).get(message_id)
    if message is None or not runs.is_visible(view, message):
        raise ApiError(
            NOT_FOUND, f"message {message_id!r} not found in this space; it may be past its retention period"
        )
    return message


def find_task(view: View, task_id: str) -> Message:
    """Return the task with this ID in the request's space. Raises NOT_FOUND."""
    message = view.rows(MESSAGES).get(message_id_of(task_id))
    if message is None or not message.task or not _is_visible(view, message):
        raise ApiError(NOT_FOUND, f"job {task_id!r} not found in this space; it may be past its retention period")
    return message


def _is_visible(view: View, task: Message) -> bool:
    """A kept generation stays visible until the purge of its group's run has moved it."""
    return runs.is_visible(view, task) or (task.space == view.space and _continued_by(view, task) is not None)


def topic(message_id: str) -> Topic:
    """Return the topic that is notified on every change to the message."""
    return (MESSAGES.name, message_id)


def cancellation_topic(message_id: str) -> Topic:
    """Return the topic that is notified when the message is cancelled, expires or is no longer needed."""
    return MESSAGES.name, (CANCELLED, message_id)


def _further_topics(message: Message) -> list[tuple[str, str]]:
    found = dispatch_topics(message)
    if message.state in (CANCELLED, EXPIRED) or message.unneeded:
        found.append((CANCELLED, message.id))
    return found


def subtree_topic(mailbox_id: str, scope_id: str) -> Topic:
    """Return the topic that is notified when a message may have become deliverable in the run or its descendants."""
    return (MESSAGES.name, subtree_place(mailbox_id, scope_id))


# ---------------------------------------------------------------------- table and cleanup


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
    size=size,
    also=_further_topics,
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
    found, spent = cleanup_hooks.take(context, MESSAGES, PENDING_IN_RUN, scope_id, budget)
    for message in found:
        catch_up(context, message)
    return spent


def _remove(context: Context, scope_id: str, budget: int) -> int:
    """Delete up to `budget` messages of a run that is being purged, cancelling unsettled ones first.

    A generation that is kept moves from its group's run to the run in which its job continues.
    """
    rows = context.rows(MESSAGES)
    found, spent = cleanup_hooks.take(context, MESSAGES, IN_RUN, scope_id, budget)
    for message in found:
        if message.state in UNSETTLED:
            message = cancel(context, message, runs.ENDED_REASON)
        task_costs.forget(context, message.id)
        rows.delete(message.id)  # also for a move, because indexes rely on a fixed path
        if (newest := _continued_by(context, message)) is not None and scope_id not in newest.path:
            _keep(context, message, path=newest.path, key_released=True, submission_id=UNSET)
    return spent


def _purge_if_older(context: Context, message: Message, ended_by_ms: int) -> None:
    """Delete an old result, unless a task waits for it, or it leads to a durable job that stays."""
    if _is_old_result(message, ended_by_ms) and not _is_awaited(context, message):
        newest = _continued_by(context, message)
        if newest is None or _is_old_result(newest, ended_by_ms):
            _delete(context, message)


def _is_old_result(message: Message, ended_by_ms: int) -> bool:
    """Failed tasks and dead letters are no results, because their work has not been done."""
    awaits_retry = message.state in (FAILED, DEAD) and message.retried_as is UNSET
    return message.ended_at_ms is not None and message.ended_at_ms <= ended_by_ms and not awaits_retry


cleanup_hooks.register_results("messages", MESSAGES, IN_RUN, _purge_if_older)
cleanup_hooks.register_run(
    "messages", end=_cancel_pending, remove=_remove, in_use=cleanup_hooks.has_any(MESSAGES, HELD_IN_RUN)
)


# ---------------------------------------------------------------------- enqueueing


def build(
    context: Context,
    queue: Queue,
    scope: Run,
    *,
    task: bool,
    key: str,
    payload: bytes,
    priority: int = 0,
    delay_ms: int = 0,
    deadline_ms: int | None = None,
    wanted: ResourceRequirements | None = None,
    limit_id: str = "",
    **fields: Any,
) -> Message:
    """Return the record of a new message or task, with a new ID and further `fields`. `add` stores it."""
    number = context.number()
    ready_ms = context.lease_now_ms + delay_ms
    return Message(
        id=id_of(number),
        space=context.space,
        mailbox_id=queue.id,
        path=tuple([run.id for run in runs.lineage(context, scope)])[::-1],
        number=number,
        task=task,
        key=key,
        priority=priority,
        ready_ms=ready_ms,
        inbox=queue.mode == INBOX,
        state=DELAYED if delay_ms else READY,
        payload=payload,
        created_at_ms=context.wall_now_ms,
        deadline_ms=deadline_ms,
        needs=wanted,
        limit_id=limit_id,
        due_ms=ready_ms,
        **fields,
    )


def add(context: Context, message: Message, **facts: Any) -> Message:
    """Add a new record to its queue. Its key must be "" or unused in its run. `facts` go into the event."""
    message = transition(context, message)
    emit(context, SENT, message, **facts)
    return message


def requeue(context: Context, message: Message) -> Message:
    """Move a dead letter to the back of its queue and reset its attempt count."""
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
            suspect=UNSET,
        )
    )
    emit(context, REQUEUED, again, held=False)
    return again
