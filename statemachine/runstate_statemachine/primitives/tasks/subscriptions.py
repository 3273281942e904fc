"""Task subscriptions, which record the clients that are interested in a task.

Subscriptions are counted and reported, but do not affect the task. The client chooses the subscriber ID.

A subscription is deleted with the subscriber's run, the task's run or the task, in bounded steps. If the task is purged
before its run, a `SubscriptionCleanup` schedules the deletion.
"""

from itertools import islice

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import UNSETTLED, Message, event_subject
from runstate_statemachine.runs.state import Run
from runstate_statemachine.schema.errors import RESOURCE_EXHAUSTED, ApiError
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table

SUBSCRIBERS_MAX = 10_000  # per task
DAY_MS = 86_400_000
STEP_RECORDS = 256  # subscriptions deleted per cleanup step

event_types(
    task_subscribed="a client subscribed to an existing task",
    task_unsubscribed="a client unsubscribed from a task",
)


class Subscription(Record, frozen=True):
    """One subscriber of one task.

    Attributes:
        message_id: Message ID of the task.
        scope_id: The subscriber's run.
        task_scope_id: The task's run.
    """

    message_id: str
    subscriber_id: str
    space: str
    scope_id: str
    task_scope_id: str


class SubscriptionCleanup(Record, frozen=True):
    """A job that deletes a task's subscriptions once the task is purged.

    Attributes:
        scope_id: The task's run.
        at_ms: Wall time at which the job next runs.
    """

    message_id: str
    space: str
    scope_id: str
    at_ms: int


# ---------------------------------------------------------------------- changes


def subscribe(context: Context, task: Message, subscriber_id: str, run: Run, *, submitted: bool = False) -> None:
    """Add a subscriber, or move an existing one to another run. Raises RESOURCE_EXHAUSTED.

    `submitted` means that the same request created the task. `task.submitted` is then the only event.
    """
    rows = context.rows(SUBSCRIPTIONS)
    wanted = Subscription(task.id, subscriber_id, task.space, run.id, task.scope_id)
    old = rows.get((task.id, subscriber_id))
    if old == wanted:
        return
    if old is None and count(context, task) >= SUBSCRIBERS_MAX:
        raise ApiError(RESOURCE_EXHAUSTED, f"job {task.task_id} has reached the limit of {SUBSCRIBERS_MAX} subscribers")
    rows.put(wanted)
    if not submitted:
        _emit(context, "task.subscribed", task, subscriber_id)
    if task.state not in UNSETTLED:
        _schedule_cleanup(context, task)


def unsubscribe(context: Context, task: Message, subscriber_id: str) -> None:
    """Remove a subscriber, if it exists."""
    if (task.id, subscriber_id) in context.rows(SUBSCRIPTIONS):
        context.rows(SUBSCRIPTIONS).delete((task.id, subscriber_id))
        _emit(context, "task.unsubscribed", task, subscriber_id)


def _emit(context: Context, type_: str, task: Message, subscriber_id: str) -> None:
    context.emit(type_, ("task", task.task_id), task.scope_id, **event_subject(task), subscriberId=subscriber_id)


def _schedule_cleanup(context: Context, task: Message) -> None:
    """Schedule the deletion of an ended task's subscriptions, if the task will be purged before its run."""
    if task.forget_at_ms is not None and count(context, task):
        context.rows(CLEANUPS).put(SubscriptionCleanup(task.id, task.space, task.scope_id, task.forget_at_ms))


def _run_cleanup(context: Context, cleanup: SubscriptionCleanup) -> None:
    """Delete one batch of a purged task's subscriptions, or reschedule the job if the task still exists."""
    rows, now_ms = context.rows(CLEANUPS), context.wall_now_ms
    task = context.rows(MESSAGES).get(cleanup.message_id)
    at_ms = None
    if task is not None:
        at_ms = now_ms + DAY_MS if task.forget_at_ms is None else max(task.forget_at_ms, now_ms) + 1
    elif _delete(context, cleanup.message_id, STEP_RECORDS) == STEP_RECORDS:
        at_ms = now_ms + 1
    if at_ms is None:
        rows.delete(cleanup.message_id)
    else:
        rows.put(msgspec.structs.replace(cleanup, at_ms=at_ms))


# ---------------------------------------------------------------------- lookups


def count(view: View, task: Message) -> int:
    """Return the number of subscribers of a task."""
    return view.rows(SUBSCRIPTIONS).count(OF_TASK, task.id)


# ---------------------------------------------------------------------- tables

OF_TASK: Ordered[Subscription] = Ordered(group=lambda s: s.message_id, order=lambda s: s.subscriber_id, fixed=True)
IN_RUN: Ordered[Subscription] = Ordered(group=lambda s: s.scope_id, order=lambda s: (s.message_id, s.subscriber_id))
IN_TASK_RUN: Ordered[Subscription] = Ordered(
    group=lambda s: s.task_scope_id, order=lambda s: (s.message_id, s.subscriber_id)
)

CLEANUPS_IN_RUN: Ordered[SubscriptionCleanup] = Ordered(
    group=lambda c: c.scope_id, order=lambda c: c.message_id, fixed=True
)

SUBSCRIPTIONS = Table(
    "subscriptions",
    Subscription,
    key=lambda s: (s.message_id, s.subscriber_id),
    space=lambda s: s.space,
    weight=lambda s: 384 + len(s.subscriber_id),
    indexes=(OF_TASK, IN_RUN, IN_TASK_RUN),
)

CLEANUPS = Table(
    "subscription_clearings",
    SubscriptionCleanup,
    key=lambda c: c.message_id,
    space=lambda c: c.space,
    indexes=(CLEANUPS_IN_RUN,),
    due=(Due("subscriptions.clear", "wall", at=lambda c: c.at_ms, run=_run_cleanup),),
)


def _delete(context: Context, message_id: str, budget: int) -> int:
    rows = context.rows(SUBSCRIPTIONS)
    found = list(islice(rows.ordered(OF_TASK, message_id), budget))
    for subscription in found:
        rows.delete((subscription.message_id, subscription.subscriber_id))
    return len(found)


lifecycle.on_task_ended("subscriptions", _schedule_cleanup)
cleanup_hooks.register_run("subscriptions", remove=cleanup_hooks.delete_step(SUBSCRIPTIONS, IN_RUN))
cleanup_hooks.register_run("subscription-clearings", remove=cleanup_hooks.delete_step(CLEANUPS, CLEANUPS_IN_RUN))
cleanup_hooks.register_run("subscriptions-of-tasks", remove=cleanup_hooks.delete_step(SUBSCRIPTIONS, IN_TASK_RUN))
