"""The record shared by messages and tasks, with its indexes, effective status and events.

A task is a message that has a key, unique in its run, and a result. Its two IDs, `msg_…` and `tsk_…`, differ only in
the prefix. State transitions are in `lifecycle` and `deliveries`.

The stored state can lag behind deadlines and ended runs, because the sweep does bounded work per log entry. Readers use
`effective_status`, which does not depend on the sweep's progress.
"""

from collections.abc import Callable, Hashable
from functools import lru_cache
from typing import Any, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.leasing import leases
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.primitives.budgets.state import split_id
from runstate_statemachine.primitives.queues.causes import ErrorSource, StoredCause
from runstate_statemachine.primitives.queues.resources import ResourceRequirements
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import NEVER_MS, RUNS
from runstate_statemachine.schema.types import PAYLOAD_BYTES_MAX, Record
from runstate_statemachine.store.dispatch_index import Placement
from runstate_statemachine.store.tables import AgentLeases, Breakdown, Counts, Dispatch, Ordered, Sum, Unique

READY = "READY"  # can be delivered
DELAYED = "DELAYED"  # becomes ready at `due_ms`
LEASED = "LEASED"  # held by a worker
DEAD = "DEAD"  # a dead letter: a failed plain message that can be requeued or discarded
UNSETTLED = frozenset({READY, DELAYED, LEASED})

COMPLETED = "COMPLETED"  # final states of a plain message, with CANCELLED and EXPIRED
DISCARDED = "DISCARDED"
SUCCEEDED = "SUCCEEDED"  # final states of a task
FAILED = "FAILED"
CANCELLED = "CANCELLED"
EXPIRED = "EXPIRED"
TASK_FINAL_STATES = frozenset({SUCCEEDED, FAILED, CANCELLED, EXPIRED})
MESSAGE_FINAL_STATES = frozenset({COMPLETED, DISCARDED, CANCELLED, EXPIRED})

PENDING = "PENDING"
RUNNING = "RUNNING"
TASK_STATE_NAMES = {READY: PENDING, DELAYED: PENDING, LEASED: RUNNING}  # other states keep their names
POSTPONED_CHILD = "POSTPONED"  # replaces DELAYED in the index of children, if the worker asked for the delay
DECLINED = "declined"  # replaces READY in the index of partitions, if other tasks may overtake a declined one

RESULT_BYTES = 4_096  # extra storage charged to each unsettled task, for its future result

PLAIN = ""  # bucket key of plain messages, which admission skips
UNDELIVERED = b"undelivered"  # value of `Message.returned` after a rollback

Turn: TypeAlias = tuple[int, int]  # a lease time and a sequence number
PartitionKey: TypeAlias = tuple[str, str, str]  # queue ID, ID of the top-level run, name
Wants: TypeAlias = str | tuple[ResourceRequirements | None, str, str]  # see `bucket_key`


class LastEvent(Record, frozen=True):
    """The latest application event of a task. `at_ms` is wall time, and `data` is JSON."""

    position: int
    type: str
    scope_id: str
    at_ms: int
    data: bytes


class EndedHook(Record, frozen=True):
    """A failure hook that has succeeded, or else was given up. `at_ms` is wall time."""

    undoes: bool
    succeeded: bool
    at_ms: int


class Message(Record, frozen=True):
    """A message or task. The attribute names are persisted.

    A record from an old feature level can lack any field whose default is UNSET, and the input of a failed task. Its
    `due_ms` and `error` may not reflect its last attempt.

    Attributes:
        path: IDs of the runs from the root down to the message's own run.
        number: Sequence number, increasing with each new message.
        key: Task key or work key, or "".
        priority: Higher priorities are delivered first.
        ready_ms: Lease time at which the message first becomes ready. It determines FIFO order.
        inbox: Whether the queue's mode is INBOX.
        payload: JSON. Cleared in a final state, unless the task can be retried.
        deadline_ms: Wall time at which the message expires.
        needs: The task's own resource requirements, or None to use the queue's.
        limit_id: ID of the task's work limit, or "".
        slot: Whether the task holds a slot of that work limit.
        attempt: Number of the current or last delivery, or 0 before the first.
        lease: Lease of that delivery.
        through: ID of the run that the worker named when it received that delivery.
        grants: IDs of the pool grants acquired with the delivery.
        reservations: IDs of the budget reservations made with the delivery.
        due_ms: Lease time at which a delayed message becomes ready, or last did.
        error: Error of the last failed attempt. An expired lease also sets it.
        returned: Digest of the ack or nack that ended the last delivery, UNDELIVERED after a rollback, otherwise empty.
        outcome: JSON result of a task that succeeded, or None.
        reason: Why the message ended.
        ended_at_ms: Wall time at which the message ended, or None.
        forget_at_ms: Wall time at which the record is purged. None if the message is unsettled or is purged with its
            run.
        place: For a requeued message, a new number that sorts it after the existing messages. Otherwise 0.
        label: A readable name for the task.
        traceback: Traceback of the last failed attempt. Cleared with the payload.
        generation: For a task that a retry created, its number among the tasks with this key. The first has none.
        retry_of: For such a task, the message ID of the failed task.
        lease_floor: The last lease generation of the tasks that had this key before.
        retried_as: Message ID of the task that replaces this one.
        key_released: Whether another task took over the key: that one if it is in the same run, or any after the TTL.
        suspect: Whether the message may be what kills its workers (see `suspects`).
        ttl_ms: For how long the task keeps its key after it has ended.
        submission_id: Identifies the request that created the task, so that the cluster recognizes its retry.
        use_run: Whether the handler works in the task's run instead of the worker's.
        partition: The name of the task's partition (see `partitions`).
        per_partition: The task starts only while fewer tasks of its partition are running.
        head: Whether the task is the one of its partition that may start next.
        turn: Its position among the heads of the queue's partitions.
        postponed: Whether the worker postponed the last delivery.
        woken: Whether the task was woken during its last delivery, which must therefore end without a delay.
        last_event: The latest application event that a worker emitted for the task.
        awaits: The account of a split budget that was short when admission last selected the task (see `budget_keys`).
        parked: A sequence number drawn at that time, or 0 once the task is no longer parked.
        long_reason: Whether `reason` counts towards the weight.
        origin_id: The task ID of the first generation, if that is another task.
        retried_at_ms: Wall time of the retry for which the task works. Its handler reopens work that failed before.
        resent: Whether the task is a successor without the key: it serves only a group, or resumes a second history.
        unneeded: Whether its group no longer needs the running task, which is therefore cancelled unless it completes.
        cause: The refusal that failed the last attempt.
        history_id: The ID of the task's history, if it has one.
        history_format: The format that a worker needs for the records of that history.
        label_derived: Whether the producer gave no label, so that `label` shows the input.
        traceparent: The producer's W3C trace context, with `tracestate`. Both are cleared with the payload.
        worker_format: The `historyFormat` of the last delivery's worker. A retry inherits it, so it marks a job as
            durable before its first record.
        first_arrival: The number of the first message that was sent during the last delivery.
        first_id: The `family_id` of the task that this one retries.
        parent_id: The `family_id` of the task whose handler sent this one.
        unstreamed: Whether streams show only its questions.
        error_source: What has caused `error`, if the worker has named that.
        declined_by: The builds that could not replay the task, oldest first (see `builds`).
        needs_build: A build that has recorded some of its calls, and has not declined it.
        hook_for: For the job of a failure hook, the message ID of the task that has ended.
        input_hash: The producer's hash of the input, which outlasts the payload.
        failure_received: Whether a handler that waited for the task has reported that it got its failure.
        build: The build of the last delivery's worker, if that has named one.
        ended_hook: How the task's failure hook has ended. It outlasts the hook's job.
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
    label: str | UnsetType = UNSET
    traceback: str | UnsetType = UNSET
    generation: int | UnsetType = UNSET
    retry_of: str | UnsetType = UNSET
    lease_floor: int | UnsetType = UNSET
    retried_as: str | UnsetType = UNSET
    key_released: bool | UnsetType = UNSET
    suspect: bool | UnsetType = UNSET
    ttl_ms: int | UnsetType = UNSET
    submission_id: str | UnsetType = UNSET
    use_run: bool | UnsetType = UNSET
    partition: str | UnsetType = UNSET
    per_partition: int | UnsetType = UNSET
    head: bool | UnsetType = UNSET
    turn: Turn | UnsetType = UNSET
    postponed: bool | UnsetType = UNSET
    woken: bool | UnsetType = UNSET
    last_event: LastEvent | UnsetType = UNSET
    awaits: str | UnsetType = UNSET
    parked: int | UnsetType = UNSET
    long_reason: bool | UnsetType = UNSET
    origin_id: str | UnsetType = UNSET
    retried_at_ms: int | UnsetType = UNSET
    resent: bool | UnsetType = UNSET
    unneeded: bool | UnsetType = UNSET
    cause: StoredCause | UnsetType = UNSET
    history_id: str | UnsetType = UNSET
    history_format: int | UnsetType = UNSET
    label_derived: bool | UnsetType = UNSET
    traceparent: str | UnsetType = UNSET
    tracestate: str | UnsetType = UNSET
    worker_format: int | UnsetType = UNSET
    first_arrival: int | UnsetType = UNSET
    first_id: str | UnsetType = UNSET
    parent_id: str | UnsetType = UNSET
    unstreamed: bool | UnsetType = UNSET
    error_source: ErrorSource | UnsetType = UNSET
    declined_by: tuple[str, ...] | UnsetType = UNSET
    needs_build: str | UnsetType = UNSET
    hook_for: str | UnsetType = UNSET
    input_hash: str | UnsetType = UNSET
    failure_received: bool | UnsetType = UNSET
    build: str | UnsetType = UNSET
    ended_hook: EndedHook | UnsetType = UNSET

    @property
    def scope_id(self) -> str:
        return self.path[-1]

    @property
    def task_id(self) -> str:
        """The `tsk_…` form of the ID. Only valid for a task."""
        assert self.task, self
        return "tsk" + self.id[3:]  # hot path: saves the call to `task_id_of`

    @property
    def family_id(self) -> str:
        """The message ID by which children name all generations. An imported `origin_id` can be another job's."""
        return self.first_id or self.id

    @property
    def display_name(self) -> str:
        """The name to show to people: the label, or else the key, or else the ID."""
        return self.label or self.key or self.id

    @property
    def last_lease_generation(self) -> int:
        """The generation of the last lease on this message or on the tasks that it replaces, or 0."""
        return (self.lease_floor or 0) if self.lease is None else self.lease.generation


def id_of(number: int) -> str:
    """Return the message ID for a sequence number. IDs sort in the same order as their numbers."""
    return f"msg_{number:020x}"


def task_id_of(message_id: str) -> str:
    return "tsk" + message_id[3:]


def message_id_of(task_id: str) -> str:
    """Return the message ID for a task ID, or "" if the argument is not a task ID."""
    return "msg" + task_id[3:] if task_id.startswith("tsk_") else ""


# ---------------------------------------------------------------------- indexes


class RestrictedBucket(Record, frozen=True):
    """The key of a dispatch bucket that only some workers get: of suspects, or of tasks with recorded steps.

    `wants` is their `bucket_key`. `declined_by` is sorted, so that the same builds give the same bucket.
    """

    wants: Any
    suspect: bool
    history_format: int
    declined_by: tuple[str, ...]


class KeySection(Record, frozen=True):
    """The dispatch section of buckets that differ only in the budget key that their tasks await."""

    wants: Any
    suspect: bool
    parked: bool
    history_format: int
    declined_by: tuple[str, ...]


def without_key(wants: Any) -> Any:
    """Return a task's `bucket_key` as if the task awaited no key."""
    return wants[0], wants[1], ""


def wants_of(bucket: Any) -> Any:
    """Return the `bucket_key` of the messages in a dispatch bucket."""
    return bucket.wants if isinstance(bucket, RestrictedBucket) else bucket


def decliners_of(bucket: Any) -> tuple[str, ...]:
    """Return the builds that have declined the tasks in a dispatch bucket."""
    return bucket.declined_by if isinstance(bucket, RestrictedBucket) else ()


def subtree_place(mailbox_id: str, scope_id: str) -> tuple[str, str]:
    """Return the dispatch place of a queue's ready messages in a run and its descendants."""
    return mailbox_id, scope_id


def run_place(mailbox_id: str, scope_id: str) -> tuple[str, str, None]:
    """Return the dispatch place of a queue's ready messages in exactly one run."""
    return mailbox_id, scope_id, None


def tree_place(mailbox_id: str, root_id: str) -> tuple[str, str]:
    """Return the place in which a queue's distinct task requirements are counted: a whole run tree."""
    return mailbox_id, root_id


def awaiting_place(mailbox_id: str, root_id: str) -> tuple[str, str, bool]:
    """Return the place in which those of tasks that await the key of a budget are counted.

    Only the replay of a log of feature level 3 reads that count.
    """
    return mailbox_id, root_id, True


def _key(_: str, number: int) -> str:
    return id_of(number)


def _lane(message: Message) -> tuple[object, ...] | None:
    if message.inbox:
        return message.mailbox_id, message.path[-1]
    if message.state != READY or (message.partition is not UNSET and not message.head):
        return None
    return message.mailbox_id, message.path[-1], _dispatch_bucket(message)


def _order(message: Message) -> tuple[int, int, int]:
    """Return the sort key that determines delivery order."""
    if message.turn is not UNSET:
        return -message.priority, *message.turn
    number = message.place or message.number
    return (0, 0, number) if message.inbox else (-message.priority, message.ready_ms, number)


def _bucket(message: Message) -> Placement | None:
    if message.state != READY:
        return None
    return _places(message.mailbox_id, message.path), _dispatch_bucket(message)


def _dispatch_bucket(message: Message) -> Hashable:
    if message.suspect or message.history_format or message.declined_by:
        history_format = message.history_format or 0
        return RestrictedBucket(bucket_key(message), bool(message.suspect), history_format, _decliners(message))
    return bucket_key(message)


def _decliners(task: Message) -> tuple[str, ...]:
    return tuple(sorted(task.declined_by or ()))


def _section(message: Message) -> KeySection | None:
    if message.awaits is UNSET:
        return None
    wants = without_key(bucket_key(message))
    return KeySection(
        wants, bool(message.suspect), bool(message.parked), message.history_format or 0, _decliners(message)
    )


@lru_cache(maxsize=1_024)
def _places(mailbox_id: str, path: tuple[str, ...]) -> tuple[tuple[str | None, ...], ...]:
    """Return the places that list a run's ready messages. Cached, so that the messages share one tuple."""
    return run_place(mailbox_id, path[-1]), *[subtree_place(mailbox_id, scope_id) for scope_id in path]


def partition_key(task: Message) -> PartitionKey:
    assert task.partition is not UNSET, task
    return task.mailbox_id, task.path[0], task.partition


def stands_aside(task: Message) -> bool:
    """Return whether a task is declined, and its partition promises no order, so that its other tasks may go first."""
    return bool(task.declined_by) and task.state == READY and task.per_partition != 1


def _order_in_partition(task: Message) -> tuple[int, int, int]:
    """A task that has just been declined goes last, or it would keep that build from trying the others."""
    return (0, task.due_ms, task.number) if stands_aside(task) else (-task.priority, task.ready_ms, task.number)


def _partition_and_state(task: Message) -> tuple[PartitionKey, str] | None:
    if task.partition is UNSET:
        return None
    if stands_aside(task):
        return partition_key(task), DECLINED
    holds_back = task.state == DELAYED and task.per_partition == 1 and task.due_ms > task.ready_ms
    return partition_key(task), READY if holds_back else task.state


def _counted_bucket(message: Message) -> Placement | None:
    if not message.task:
        return None
    if message.parked is not UNSET:
        return (tree_place(message.mailbox_id, message.path[0]),), without_key(bucket_key(message))
    place = tree_place if message.awaits is UNSET else awaiting_place
    return (place(message.mailbox_id, message.path[0]),), bucket_key(message)


def _runs_and_state(message: Message) -> tuple[tuple[str, str], ...]:
    return _with_state(message.path, message.state) if message.task and message.retried_as is UNSET else ()


@lru_cache(maxsize=1_024)
def _with_state(path: tuple[str, ...], state: str) -> tuple[tuple[str, str], ...]:
    return tuple([(run, state) for run in path])


def _runs_and_queue(task: Message) -> tuple[tuple[str, str | None], ...]:
    if task.retried_as is not UNSET:
        return ()
    return tuple([(run, mailbox_id) for run in task.path for mailbox_id in (task.mailbox_id, None)])


def _unique_key(message: Message) -> tuple[str, ...] | None:
    """Return the value that must be unique: a task key in its run, or a work key in its run and queue."""
    if not message.key or message.key_released:
        return None
    return (message.path[-1], message.key) if message.task else (message.path[-1], message.mailbox_id, message.key)


def job_key(task: Message) -> tuple[str, str, str]:
    """Return what the generations of a job share. An imported `origin_id` alone can also be another job's."""
    return task.space, task.origin_id or task.task_id, task.key


def _parent_and_state(task: Message) -> tuple[str, str] | None:
    if task.parent_id is UNSET or task.retried_as is not UNSET:
        return None
    return task.parent_id, POSTPONED_CHILD if task.state == DELAYED and task.postponed else task.state


def _resumable_job(task: Message) -> tuple[str, str, str] | None:
    if task.origin_id is UNSET or task.retried_as is not UNSET or not (task.history_id or task.worker_format):
        return None
    return job_key(task) if task.payload or task.reason == GROUP_FINALIZED else None


def _queue_state_and_format(message: Message) -> tuple[str, str, int] | None:
    known = (message.state == LEASED and message.worker_format) or message.history_format
    return (message.mailbox_id, message.state, known) if known else None


def _failures_by(group: Callable[[Message], str]) -> Ordered[Message]:
    return Ordered(
        group=lambda m: group(m) if m.retried_as is UNSET else None,
        order=lambda m: m.number,
        states=(FAILED,),
        key=_key,
    )


def bucket_key(message: Message) -> Wants:
    """Return what admission requires: PLAIN for a plain message, otherwise (requirements, work limit ID, account ID).

    The requirements are None if the queue's apply. The work limit is "" if the task has none or already holds a slot.
    The account is "" unless the task awaits the key of a budget.
    """
    if not message.task:
        return PLAIN
    return message.needs, "" if message.slot else message.limit_id, message.awaits or ""


def weight(message: Message) -> int:
    """Return the approximate size in bytes that counts against the space's storage limit."""
    size = 1_024 + len(message.key) + len(message.payload) + len(message.error or "")
    size += (
        len(message.outcome or b"") + 24 * len(message.path) + len(message.label or "") + len(message.traceback or "")
    )
    if message.partition is not UNSET:
        size += len(message.partition)
    if message.last_event is not UNSET:
        size += len(message.last_event.data)
    if message.traceparent is not UNSET:
        size += len(message.traceparent) + len(message.tracestate or "")
    if message.long_reason:
        size += len(message.reason)
    if message.cause is not UNSET:
        size += len(message.cause[1]) + len(message.cause[2])
    if message.declined_by is not UNSET:
        size += sum(map(len, message.declined_by)) + len(message.needs_build or "")
    return size + (RESULT_BYTES if message.task and message.state in UNSETTLED else 0)


ready_order = _order
DISPATCH: Dispatch[Message] = Dispatch(
    lane=_lane, order=_order, placement=_bucket, kind=_counted_bucket, section=_section, states=UNSETTLED
)
PARKED_ON_KEY: Ordered[Message] = Ordered(
    group=lambda m: m.awaits if m.parked else None, order=lambda m: m.parked, states=(READY,)
)
PARKED_ON_BUDGET: Ordered[Message] = Ordered(
    group=lambda m: split_id(m.awaits)[0] if m.parked and m.awaits else None, order=lambda m: m.parked, states=(READY,)
)

# By partition and state. A delayed task that holds back its partition is listed as READY.
IN_PARTITION: Ordered[Message] = Ordered(group=_partition_and_state, order=_order_in_partition, states=UNSETTLED)
BY_KEY: Unique[Message] = Unique(by=_unique_key, many=True)
# Tasks that have given up their key, for retries of the request that created them.
BY_SUBMISSION: Unique[Message] = Unique(
    by=lambda m: (m.path[-1], m.key, m.submission_id) if m.key_released and m.submission_id else None
)
IN_RUN: Ordered[Message] = Ordered(group=lambda m: m.path[-1], order=lambda m: m.number, fixed=True, key=_key)
PENDING_IN_RUN: Ordered[Message] = Ordered(
    group=lambda m: m.path[-1], order=lambda m: m.number, states=(READY, DELAYED), fixed=True, key=_key
)
# Sorted by run, so that a count can skip from one run to the next.
UNSETTLED_IN_QUEUE: Ordered[Message] = Ordered(
    group=lambda m: m.mailbox_id, order=lambda m: (m.path[-1], m.number), states=UNSETTLED, fixed=True
)
DEAD_IN_QUEUE: Ordered[Message] = Ordered(
    group=lambda m: m.mailbox_id, order=lambda m: m.number, states=(DEAD,), fixed=True, key=_key
)
# Dead letters by each run on their path and their queue.
DEAD_COUNTS: Counts[Message] = Counts(groups=lambda m: tuple([(run, m.mailbox_id) for run in m.path]), states=(DEAD,))
TASKS_IN_RUN: Ordered[Message] = Ordered(
    group=lambda m: m.path[-1] if m.task else None, order=lambda m: m.number, fixed=True, key=_key
)
TASKS_IN_QUEUE: Ordered[Message] = Ordered(
    group=lambda m: m.mailbox_id if m.task else None, order=lambda m: m.number, fixed=True, key=_key
)
TASKS_IN_SPACE: Ordered[Message] = Ordered(
    group=lambda m: m.space if m.task else None, order=lambda m: m.number, fixed=True, key=_key
)
UNSETTLED_TASKS: Ordered[Message] = Ordered(
    group=TASKS_IN_SPACE.group, order=lambda m: m.number, states=UNSETTLED, fixed=True, key=_key
)
# Unsettled tasks with recorded steps. Only these can wait for a message.
DURABLE_IN_QUEUE: Ordered[Message] = Ordered(
    group=lambda m: m.mailbox_id if m.history_format else None, order=lambda m: m.number, states=UNSETTLED, key=_key
)
DURABLE_IN_SPACE: Ordered[Message] = Ordered(
    group=lambda m: m.space if m.history_format else None, order=lambda m: m.number, states=UNSETTLED, key=_key
)
# Declined tasks. The ready ones come first, sorted by the build that they need.
DECLINED_IN_QUEUE: Ordered[Message] = Ordered(
    group=lambda m: m.mailbox_id if m.declined_by else None,
    order=lambda m: (int(m.state != READY), m.needs_build or "", m.number),
    states=UNSETTLED,
)
# The newest generation of each child, by its parent and its state.
CHILDREN: Ordered[Message] = Ordered(group=_parent_and_state, order=lambda m: m.number, key=_key)
# Tasks that ended without success, by space and state. A filter by state therefore need not read an ended task.
UNSUCCESSFUL: Ordered[Message] = Ordered(
    group=lambda m: (m.space, m.state) if m.task else None,
    order=lambda m: m.number,
    states=(FAILED, CANCELLED, EXPIRED),
    key=_key,
)
HELD_IN_RUN: Ordered[Message] = Ordered(
    group=lambda m: m.path[-1], order=lambda m: m.number, states=(LEASED,), fixed=True, key=_key
)
# Leased messages: by queue with the longest running attempt first, and by holder.
LEASED_IN_QUEUE: Ordered[Message] = Ordered(
    group=lambda m: m.mailbox_id,
    order=lambda m: (0 if m.lease is None else m.lease.acquired_at_ms, m.number),
    states=(LEASED,),
)
HELD_BY: AgentLeases[Message] = AgentLeases(
    by=lambda m: None if m.lease is None else (m.space, m.lease.holder, m.lease.session), states=(LEASED,)
)
# Leased suspects by worker, in the order of their deliveries.
SUSPECTS_HELD_BY: Ordered[Message] = Ordered(
    group=lambda m: (m.space, m.lease.holder, m.lease.session) if m.suspect and m.lease is not None else None,
    order=lambda m: (0 if m.lease is None else m.lease.acquired_at_ms, m.number),
    states=(LEASED,),
)
# Unsettled messages by (queue, run, state) and by (queue, state). Tasks by each run on their path and state,
# without those that a retry has replaced.
RUN_COUNTS: Sum[Message] = Sum(group=lambda m: (m.mailbox_id, m.path[-1], m.state), states=UNSETTLED)
STATE_COUNTS: Sum[Message] = Sum(group=lambda m: (m.mailbox_id, m.state), states=UNSETTLED)
TASK_COUNTS: Counts[Message] = Counts(groups=_runs_and_state)
# By (queue, state, history format): ready tasks by the format that they need, and leased ones by that of their worker.
FORMAT_COUNTS: Sum[Message] = Sum(group=_queue_state_and_format, states=(READY, LEASED))
# Unsettled tasks by each pool, quota and budget in their own requirements.
REQUIRED_BY: Counts[Message] = Counts(
    groups=lambda m: () if m.needs is None else m.needs.ids(), states=UNSETTLED, fixed=True
)
# Failed tasks that have not been retried. They are counted by each run on their path, with their queue and with None.
FAILED_IN_SPACE = _failures_by(lambda m: m.space)
FAILED_IN_QUEUE = _failures_by(lambda m: m.mailbox_id)
FAILED_IN_TREE = _failures_by(lambda m: m.path[0])
FAILURE_COUNTS: Counts[Message] = Counts(groups=_runs_and_queue, states=(FAILED,))
# Those that have their input. Sorted by run and deadline, so that a count can skip ended runs and passed deadlines.
RETRY_CANDIDATES: Ordered[Message] = Ordered(
    group=lambda m: m.mailbox_id if m.payload and m.retried_as is UNSET else None,
    order=lambda m: (m.path[-1], NEVER_MS if m.deadline_ms is None else m.deadline_ms, m.number),
    states=(FAILED,),
)
# The newest generation of each retried durable job that is unsettled, or can be retried or reopened.
RESUMABLE: Ordered[Message] = Ordered(
    group=_resumable_job, order=lambda m: m.number, states=(READY, DELAYED, LEASED, FAILED, CANCELLED), key=_key
)
# Storage by top-level run and queue. An unsettled message is counted as it was sent, which saves updates.
UNSETTLED_USAGE: Breakdown[Message] = Breakdown(
    group=lambda m: m.space,
    part=lambda m: (m.path[0], m.mailbox_id),
    weight=lambda m: 1_024 + len(m.payload) + RESULT_BYTES * m.task,
    states=UNSETTLED,
    fixed=True,
)
ENDED_USAGE: Breakdown[Message] = Breakdown(
    UNSETTLED_USAGE.group, UNSETTLED_USAGE.part, weight, states=TASK_FINAL_STATES | MESSAGE_FINAL_STATES | {DEAD}
)

INDEXES = (
    DISPATCH,
    PARKED_ON_KEY,
    PARKED_ON_BUDGET,
    IN_PARTITION,
    BY_KEY,
    BY_SUBMISSION,
    IN_RUN,
    PENDING_IN_RUN,
    UNSETTLED_IN_QUEUE,
    DEAD_IN_QUEUE,
    DEAD_COUNTS,
    TASKS_IN_RUN,
    TASKS_IN_QUEUE,
    TASKS_IN_SPACE,
    UNSETTLED_TASKS,
    DURABLE_IN_QUEUE,
    DURABLE_IN_SPACE,
    DECLINED_IN_QUEUE,
    CHILDREN,
    UNSUCCESSFUL,
    HELD_IN_RUN,
    LEASED_IN_QUEUE,
    HELD_BY,
    SUSPECTS_HELD_BY,
    RUN_COUNTS,
    STATE_COUNTS,
    TASK_COUNTS,
    FORMAT_COUNTS,
    REQUIRED_BY,
    FAILED_IN_SPACE,
    FAILED_IN_QUEUE,
    FAILED_IN_TREE,
    FAILURE_COUNTS,
    RETRY_CANDIDATES,
    RESUMABLE,
    UNSETTLED_USAGE,
    ENDED_USAGE,
)


def size(message: Message) -> int:
    """Return the length of the values that can be large."""
    texts = len(message.error or "") + len(message.traceback or "") + len(message.reason)
    event = 0 if message.last_event is UNSET else len(message.last_event.data)
    return len(message.payload) + len(message.outcome or b"") + texts + event


def dispatch_topics(message: Message) -> list[tuple[str, str]]:
    """Return the (queue, run) topics to notify if this change may have made a message deliverable."""
    # A plain receive of a parked task can return the rest of its bucket to admission.
    if message.state in (READY, CANCELLED, EXPIRED) or message.inbox or message.parked == 0:
        return [subtree_place(message.mailbox_id, scope_id) for scope_id in message.path]
    return []


assert RESULT_BYTES <= PAYLOAD_BYTES_MAX


DEADLINE = "deadline"  # reasons for ending
ATTEMPTS = "attempts_exhausted"
REJECTED = "rejected"
CANCELLED_BY_CALLER = "cancelled"  # if the caller gives no reason
GROUP_FINALIZED = "group_finalized"

event_types(
    message_sent="a message was sent to a queue",
    message_delivered="a message was delivered to a worker; `attempt` counts its deliveries. On a redelivery, "
    "`previousHolder` is the previous worker and `previousEnd` is RETURNED (nack) or LAPSED (lease expired)",
    message_retried="a message was returned to its queue for redelivery, by a nack or a rollback",
    message_postponed="a worker returned a message to its queue for `delayMs`, without using an attempt",
    message_lapsed="a worker's lease on a message expired",
    message_completed="a worker acknowledged a message as processed",
    message_dead="a message became a dead letter; `reason` says why",
    message_requeued="a dead letter was requeued",
    message_discarded="a dead letter was discarded, or a message failed in a queue that keeps no dead letters",
    message_cancelled="a message was cancelled because its run ended",
    message_expired="a message's deadline passed",
    task_submitted="a task was submitted; `retryOf` and `generation` are set if it replaces a failed task, and "
    "`hookFor` if it is the failure hook of one",
    task_started="a task was delivered to a worker; `attempt` counts its deliveries. On a redelivery, "
    "`previousHolder` is the previous worker and `previousEnd` is RETURNED (nack) or LAPSED (lease expired)",
    task_retried="a task was returned to its queue for redelivery, by a nack (with its `error`) or a rollback",
    task_postponed="a worker returned a task to its queue for `delayMs`, without using an attempt",
    task_declined="a `build` could not replay a task (with its `error`), which waits for another, such as `needsBuild`",
    task_woken="a client woke a delayed, running or declined task",
    task_lapsed="a worker's lease on a task expired",
    task_succeeded="a worker completed a task",
    task_failed="a task failed and gets no further attempt; `reason` says why, and `error` is the last attempt's",
    task_cancelled="a task was cancelled; `reason` says why",
    task_expired="a task's deadline passed",
)


SENT, DELIVERED, RETRIED, LEASE_EXPIRED, REQUEUED = "sent", "delivered", "retried", "lapsed", "requeued"
POSTPONED, WOKEN = "postponed", "woken"
MESSAGE_EVENTS = {
    SENT: "message.sent",
    DELIVERED: "message.delivered",
    RETRIED: "message.retried",
    POSTPONED: "message.postponed",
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
    POSTPONED: "task.postponed",
    DECLINED: "task.declined",
    WOKEN: "task.woken",
    LEASE_EXPIRED: "task.lapsed",
    SUCCEEDED: "task.succeeded",
    FAILED: "task.failed",
    CANCELLED: "task.cancelled",
    EXPIRED: "task.expired",
}


class MessageStatus(Record, frozen=True):
    """The effective state of a message, and the reason why it ended ("" if there is none)."""

    state: str
    reason: str = ""


def effective_status(view: View, message: Message) -> MessageStatus:
    """Return the current status of a message, including expiry and cancellation that the sweep has not yet recorded.

    A final status never changes. For a pending message, the earlier of its deadline and the end of its run decides.

    A message whose lease has expired is reported as READY until the sweep processes it. Its next state depends on its
    run and on the queue's settings, which can still change, so a final state reported earlier could turn out wrong.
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
    """Return the reason for cancelling the message when it is not leased, or None while it is needed."""
    return _end_of_run(view, message)[0] or (GROUP_FINALIZED if message.unneeded else None)


def _end_of_run(view: View, message: Message) -> tuple[str | None, int]:
    """Return the cancellation reason and the wall time at which the run ended, or (None, 0) while the run is active."""
    run = view.rows(RUNS).get(message.scope_id)
    if run is None:
        return runs.ENDED_REASON, 0
    end = runs.first_end(view, run)
    if end is None:
        return None, 0
    return end.cancels_as or runs.ENDED_REASON, runs.ended_at_ms(view, end) or 0


def lease_expiry_error(lease: Lease) -> str:
    """Return the error of an attempt whose lease expired. It is stored, so a new text needs a feature level."""
    return f"the worker died, or could not renew its lease in time (worker '{lease.holder}')"


def event_subject(task: Message) -> dict[str, Any]:
    """Return the fields that identify a task in an event that does not concern an attempt."""
    fields = {"mailboxId": task.mailbox_id, "taskKey": task.key}
    return fields if task.label is UNSET else fields | {"label": task.label}


def emit(context: Context, what: str, message: Message, *, held: bool = True, **facts: Any) -> None:
    """Emit a message or task event.

    Args:
        what: A key of TASK_EVENTS for a task, otherwise of MESSAGE_EVENTS.
        held: Whether the event concerns a delivery. If so, the payload names the holder.
    """
    payload: dict[str, Any] = {"mailboxId": message.mailbox_id, "attempt": message.attempt}
    if held and message.lease is not None:
        payload["holder"] = message.lease.holder
    if message.task:
        type_, aggregate = TASK_EVENTS[what], ("task", message.task_id)
        payload["taskKey"] = message.key
        if message.label is not UNSET:
            payload["label"] = message.label
    else:
        type_, aggregate = MESSAGE_EVENTS[what], ("message", message.id)
        if message.key:
            payload["workKey"] = message.key
    payload.update(facts)
    context.emit_payload(type_, aggregate, message.path[-1], payload)
