"""The record of what lies in a mailbox, a plain message or a task, and the indexes that it is found by.

A task is a message with a key of its own in its run and a result. Its two ids, `msg_…` and `tsk_…`, differ in the
prefix alone. The rules are in `messages`.

How a message or task stands by now, whether or not the sweep came by, and the events that tell what became of it.

A run that ended hands out nothing more: what is pending there is cancelled at once for every reader.
"""

from __future__ import annotations

from typing import Any

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.leasing import leases
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.primitives.queues.resources import ResourceRequirements
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.types import PAYLOAD_BYTES_MAX, Record
from runstate_statemachine.store.dispatch_index import Placement
from runstate_statemachine.store.tables import AgentLeases, Counts, Dispatch, Ordered, Sum, Unique

READY = "READY"  # may be handed out
DELAYED = "DELAYED"  # will be ready by itself
LEASED = "LEASED"  # somebody works on it
DEAD = "DEAD"  # a plain message that could not be handled; it can be requeued or discarded
UNSETTLED = frozenset({READY, DELAYED, LEASED})

COMPLETED = "COMPLETED"  # the ends of a plain message, with CANCELLED and EXPIRED
DISCARDED = "DISCARDED"
SUCCEEDED = "SUCCEEDED"  # the ends of a task
FAILED = "FAILED"
CANCELLED = "CANCELLED"
EXPIRED = "EXPIRED"
TASK_FINAL_STATES = frozenset({SUCCEEDED, FAILED, CANCELLED, EXPIRED})
MESSAGE_FINAL_STATES = frozenset({COMPLETED, DISCARDED, CANCELLED, EXPIRED})

PENDING = "PENDING"
RUNNING = "RUNNING"
TASK_STATE_NAMES = {READY: PENDING, DELAYED: PENDING, LEASED: RUNNING}  # other states are shown as they are

RESULT_BYTES = 4_096  # that every unsettled task counts for beside its own, since a result may come

PLAIN = ""  # what a plain message wants in an admission: it is none
UNDELIVERED = b"undelivered"  # stands for the call that handed back a delivery of which nobody was told


class Message(Record, frozen=True):
    """One message or task.

    path: the runs from the root down to its own. number: rises with every one. key: its task key or work key, "" for
    none. priority: the highest first. ready_ms: lease time at which it first was, or will be, ready; its place in
    line. inbox: whether its mailbox is strictly in order. payload: JSON; empty once it has ended. needs: of a task that
    brings its own; None for those of the mailbox. limit_id: of the work limit of a task, "" for none. slot: it has a
    slot there.

    attempt: of the present or the last delivery; 0 before the first. lease: of that delivery. through: the run through
    which that one was taken. grants, reservations: what came with it. due_ms: lease time at which a delayed one is
    ready. deadline_ms: wall time. error: what was said at the last failed attempt. returned: digest of the call that
    handed the last delivery back, empty while none did.

    outcome: of a task that succeeded, JSON; None for none. reason: why it ended. ended_at_ms, forget_at_ms: wall time;
    None while it has not ended, and the latter also of what goes with its run. place: of one that was requeued, what
    stands for its number in line, so that it comes after all that were there; 0 of others.
    """

    id: str
    space: str
    mailbox_id: str
    path: tuple[str, ...]
    number: int
    task: bool
    key: str
    priority: int
    ready_ms: int
    inbox: bool
    state: str
    payload: bytes
    created_at_ms: int
    deadline_ms: int | None = None
    needs: ResourceRequirements | None = None
    limit_id: str = ""
    slot: bool = False
    attempt: int = 0
    lease: Lease | None = None
    through: str = ""
    grants: tuple[str, ...] = ()
    reservations: tuple[str, ...] = ()
    due_ms: int = 0
    error: str | None = None
    returned: bytes = b""
    outcome: bytes | None = None
    reason: str = ""
    ended_at_ms: int | None = None
    forget_at_ms: int | None = None
    place: int = 0

    @property
    def scope_id(self) -> str:
        return self.path[-1]

    @property
    def task_id(self) -> str:
        """The id of the task that it is."""
        assert self.task, self
        return task_id_of(self.id)


def id_of(number: int) -> str:
    """The id of the message of that number; ids sort as numbers do."""
    return f"msg_{number:020x}"


def task_id_of(message_id: str) -> str:
    return "tsk" + message_id[3:]


def message_id_of(task_id: str) -> str:
    """The id of the message that the task of that id is, if it is one of a task."""
    return "msg" + task_id[3:] if task_id.startswith("tsk_") else ""


# ---------------------------------------------------------------------- indexes


def subtree_partition(mailbox_id: str, scope_id: str) -> tuple[str, str]:
    """The place of what is ready in a mailbox, in a run and below it."""
    return mailbox_id, scope_id


def run_partition(mailbox_id: str, scope_id: str) -> tuple[str, str, None]:
    """The place of what is ready in a mailbox, in exactly that run."""
    return mailbox_id, scope_id, None


def tree_partition(mailbox_id: str, root_id: str) -> tuple[str, str]:
    """Where the different needs of a mailbox's tasks are counted: in a whole tree of runs."""
    return mailbox_id, root_id


def _key(_: str, number: int) -> str:
    return id_of(number)


def _lane(message: Message) -> tuple[object, ...] | None:
    if message.inbox:
        return message.mailbox_id, message.path[-1]
    if message.state != READY:
        return None
    return message.mailbox_id, message.path[-1], bucket_key(message)


def _order(message: Message) -> tuple[int, int, int]:
    """The place among all that want to be handed out."""
    number = message.place or message.number
    return (0, 0, number) if message.inbox else (-message.priority, message.ready_ms, number)


def _bucket(message: Message) -> Placement | None:
    if message.state != READY:
        return None
    mailbox_id, path = message.mailbox_id, message.path
    places = (run_partition(mailbox_id, path[-1]), *[subtree_partition(mailbox_id, scope_id) for scope_id in path])
    return places, bucket_key(message)


def _counted_bucket(message: Message) -> Placement | None:
    if not message.task:
        return None
    return (tree_partition(message.mailbox_id, message.path[0]),), bucket_key(message)


def _runs_and_state(message: Message) -> tuple[tuple[str, str], ...]:
    state = message.state
    return tuple([(run, state) for run in message.path]) if message.task else ()


def bucket_key(message: Message) -> str | tuple[ResourceRequirements | None, str]:
    """What must be there to admit it: PLAIN, or needs (None for those of the mailbox) and the id of a work limit."""
    if not message.task:
        return PLAIN
    return message.needs, "" if message.slot else message.limit_id


ready_order = _order
DISPATCH: Dispatch[Message] = Dispatch(
    lane=_lane, order=_order, placement=_bucket, kind=_counted_bucket, states=UNSETTLED
)

BY_KEY: Unique[Message] = Unique(
    # Of tasks in their run, of messages in their run and mailbox.
    by=lambda m: ((m.path[-1], m.key) if m.task else (m.path[-1], m.mailbox_id, m.key)) if m.key else None,
    fixed=True,
    many=True,
)
IN_RUN: Ordered[Message] = Ordered(group=lambda m: m.path[-1], order=lambda m: m.number, fixed=True, key=_key)
PENDING_IN_RUN: Ordered[Message] = Ordered(
    group=lambda m: m.path[-1], order=lambda m: m.number, states=(READY, DELAYED), fixed=True, key=_key
)
# By run, so that whoever counts goes from one run to the next.
UNSETTLED_IN_QUEUE: Ordered[Message] = Ordered(
    group=lambda m: m.mailbox_id, order=lambda m: (m.path[-1], m.number), states=UNSETTLED, fixed=True
)
DEAD_IN_QUEUE: Ordered[Message] = Ordered(
    group=lambda m: m.mailbox_id, order=lambda m: m.number, states=(DEAD,), fixed=True, key=_key
)
TASKS_IN_RUN: Ordered[Message] = Ordered(
    group=lambda m: m.path[-1] if m.task else None, order=lambda m: m.number, fixed=True, key=_key
)
TASKS_IN_QUEUE: Ordered[Message] = Ordered(
    group=lambda m: m.mailbox_id if m.task else None, order=lambda m: m.number, rising=True, fixed=True, key=_key
)
TASKS_IN_SPACE: Ordered[Message] = Ordered(
    group=lambda m: m.space if m.task else None, order=lambda m: m.number, rising=True, fixed=True, key=_key
)
HELD_IN_RUN: Ordered[Message] = Ordered(
    group=lambda m: m.path[-1], order=lambda m: m.number, states=(LEASED,), fixed=True, key=_key
)
# What is worked on: the longest attempt of a mailbox first; and how much somebody works on.
LEASED_IN_QUEUE: Ordered[Message] = Ordered(
    group=lambda m: m.mailbox_id,
    order=lambda m: (0 if m.lease is None else m.lease.acquired_at_ms, m.number),
    states=(LEASED,),
)
HELD_BY: AgentLeases[Message] = AgentLeases(
    by=lambda m: None if m.lease is None else (m.space, m.lease.holder, m.lease.session), states=(LEASED,)
)
# What has not ended by mailbox, run and state, and by mailbox and state; tasks by each of their runs and state.
RUN_COUNTS: Sum[Message] = Sum(group=lambda m: (m.mailbox_id, m.path[-1], m.state), states=UNSETTLED)
STATE_COUNTS: Sum[Message] = Sum(group=lambda m: (m.mailbox_id, m.state), states=UNSETTLED)
TASK_COUNTS: Counts[Message] = Counts(groups=_runs_and_state)

INDEXES = (
    DISPATCH,
    BY_KEY,
    IN_RUN,
    PENDING_IN_RUN,
    UNSETTLED_IN_QUEUE,
    DEAD_IN_QUEUE,
    TASKS_IN_RUN,
    TASKS_IN_QUEUE,
    TASKS_IN_SPACE,
    HELD_IN_RUN,
    LEASED_IN_QUEUE,
    HELD_BY,
    RUN_COUNTS,
    STATE_COUNTS,
    TASK_COUNTS,
)


def weight(message: Message) -> int:
    """Its size in bytes for the space's bound, roughly."""
    size = 1_024 + len(message.key) + len(message.payload) + len(message.error or "")
    size += len(message.outcome or b"") + 24 * len(message.path)
    return size + (RESULT_BYTES if message.task and message.state in UNSETTLED else 0)


def dispatch_topics(message: Message) -> list[tuple[str, str]]:
    """Its mailbox with each of its runs, if something there may be handed out now that could not be before."""
    if message.state in (READY, CANCELLED, EXPIRED) or message.inbox:
        return [subtree_partition(message.mailbox_id, scope_id) for scope_id in message.path]
    return []


assert RESULT_BYTES <= PAYLOAD_BYTES_MAX


DEADLINE = "deadline"  # reasons of ends
ATTEMPTS = "attempts_exhausted"
REJECTED = "rejected"

event_types(
    message_sent="a message was put into a mailbox",
    message_delivered="somebody got a message to work on; attempt: how often it was delivered; previousHolder and "
    "previousEnd: who had it before, and whether that one RETURNED it or it LAPSED",
    message_retried="a message was handed back to be tried again",
    message_lapsed="a delivery of a message was not renewed in time",
    message_completed="a message was handled",
    message_dead="a message could not be handled and is kept; reason: why",
    message_requeued="a dead message goes through its mailbox again",
    message_discarded="a message that could not be handled was dropped",
    message_cancelled="a pending message was cancelled with its run",
    message_expired="a message's deadline passed",
    task_submitted="a task was submitted",
    task_started="somebody got a task to work on; attempt: how often it was delivered; previousHolder and "
    "previousEnd: who had it before, and whether that one RETURNED it or it LAPSED",
    task_retried="a task was handed back to be tried again",
    task_lapsed="a delivery of a task was not renewed in time",
    task_succeeded="a task ended with its result",
    task_failed="a task ended without a result; reason: why",
    task_cancelled="a task was cancelled; reason: why",
    task_expired="a task's deadline passed",
)


SENT, DELIVERED, RETRIED, LEASE_EXPIRED, REQUEUED = "sent", "delivered", "retried", "lapsed", "requeued"
MESSAGE_EVENTS = {
    SENT: "message.sent",
    DELIVERED: "message.delivered",
    RETRIED: "message.retried",
    LEASE_EXPIRED: "message.lapsed",
    COMPLETED: "message.completed",
    DEAD: "message.dead",
    REQUEUED: "message.requeued",
    DISCARDED: "message.discarded",
    CANCELLED: "message.cancelled",
    EXPIRED: "message.expired",
}
TASK_EVENTS = {
    SENT: "task.submitted",
    DELIVERED: "task.started",
    RETRIED: "task.retried",
    LEASE_EXPIRED: "task.lapsed",
    SUCCEEDED: "task.succeeded",
    FAILED: "task.failed",
    CANCELLED: "task.cancelled",
    EXPIRED: "task.expired",
}


class MessageStatus(Record, frozen=True):
    """How a message stands by now. reason: why it ended, "" for nothing to say."""

    state: str
    reason: str = ""


def effective_status(view: View, message: Message) -> MessageStatus:
    """How the message stands by now, whether or not the sweep came by.

    What ended it first is how it stands for good: of a pending one its deadline, or the end of its run before that.
    One whose delivery has lapsed is pending until the sweep comes by; what it comes to then depends on its run and its
    mailbox, which may change before, so nobody is told of an end that may not be its own.
    """
    if message.state not in UNSETTLED:
        return MessageStatus(message.state, message.reason)
    deadline_ms = message.deadline_ms
    expired = deadline_ms is not None and deadline_ms <= view.wall_now_ms
    if message.state == LEASED:
        assert message.lease is not None
        if expired:
            return MessageStatus(EXPIRED, DEADLINE)
        return MessageStatus(LEASED if leases.live(view, message.lease) else READY)
    pending, ended_at_ms = _end_of_run(view, message)
    if expired and deadline_ms is not None and (pending is None or deadline_ms <= ended_at_ms):
        return MessageStatus(EXPIRED, DEADLINE)
    if pending is not None:
        return MessageStatus(CANCELLED, pending)
    return MessageStatus(DELAYED if message.state == DELAYED and message.due_ms > view.lease_now_ms else READY)


def cancellation_reason(view: View, message: Message) -> str | None:
    """Why the message is cancelled if nobody works on it; None while its run is active."""
    return _end_of_run(view, message)[0]


def _end_of_run(view: View, message: Message) -> tuple[str | None, int]:
    """Why the message is cancelled if nobody works on it, and since which wall time; None while its run is active."""
    scope = view.rows(RUNS).get(message.scope_id)
    if scope is None:
        return runs.ENDED_REASON, 0
    end = runs.first_end(view, scope)
    if end is None:
        return None, 0
    return end.cancels_as or runs.ENDED_REASON, runs.ended_at_ms(view, end) or 0


def emit(context: Context, what: str, message: Message, *, held: bool = True, **facts: Any) -> None:
    """Tell what became of a message. what: a key of MESSAGE_EVENTS, and of TASK_EVENTS for a task.

    held: whether it became of a delivery, so that it is told whose.
    """
    told: dict[str, Any] = {"mailboxId": message.mailbox_id, "attempt": message.attempt}
    if held and message.lease is not None:
        told["holder"] = message.lease.holder
    if message.task:
        type_, aggregate = TASK_EVENTS[what], ("task", message.task_id)
        told["taskKey"] = message.key
    else:
        type_, aggregate = MESSAGE_EVENTS[what], ("message", message.id)
        if message.key:
            told["workKey"] = message.key
    told.update(facts)
    context.emit_payload(type_, aggregate, message.path[-1], told)
