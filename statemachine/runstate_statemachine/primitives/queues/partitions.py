"""Round-robin delivery among the partitions of a queue.

A partition is the set of a queue's unsettled tasks that have the same `partition` in one run tree. Only its *head*, the
task that may start next, is in the dispatch index. A task gets its `turn` when it first becomes the head, and that
sorts it after the heads that are already waiting. Selection therefore needs no knowledge of partitions.

A partition has no head while it is at its limit. With a limit of 1, it also has none while its first task waits for a
retry. With any other limit, its declined tasks wait in a line of their own, with a second head, because no running
worker may be able to take them. Every state transition of a task with a partition must call `update`.
"""

from collections.abc import Iterator

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.queues.records import (
    DECLINED,
    IN_PARTITION,
    LEASED,
    READY,
    UNSETTLED,
    Message,
    PartitionKey,
    Turn,
    Wants,
    bucket_key,
    partition_key,
)
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Rows, Sum, Table


class Partition(Record, frozen=True):
    """A partition that has unsettled tasks. Their weight covers it, so it is not charged to the space.

    Attributes:
        size: The number of its unsettled tasks.
        head_id: The message ID of its head, or "".
        head_needs: What the head's admission requires.
        following: How many further tasks could start right after the head, if they require the same.
        declined_head_id: The message ID of the head of its declined tasks.
    """

    mailbox_id: str
    root_id: str
    name: str
    size: int
    head_id: str = ""
    head_needs: Wants | None = None
    following: int = 0
    declined_head_id: str | UnsetType = UNSET

    @property
    def key(self) -> PartitionKey:
        return self.mailbox_id, self.root_id, self.name


def update(context: Context, tasks: Rows[Message], changed: Message, unused_turn: Turn | UnsetType = UNSET) -> None:
    """Choose the head of a task's partition after the task's new state was stored.

    The new head inherits `unused_turn`, so that a partition whose tasks expire or are cancelled is still served.
    """
    rows, key = context.rows(PARTITIONS), partition_key(changed)
    counts = {state: tasks.count(IN_PARTITION, (key, state)) for state in (*UNSETTLED, DECLINED)}
    old, new = rows.get(key), Partition(*key, size=sum(counts.values()))
    if not new.size:
        rows.delete(key)
        return
    for line in (READY, DECLINED):
        task = tasks.first(IN_PARTITION, (key, line))
        if task is None or task.state != READY:
            continue
        startable = min(counts[line], (task.per_partition or new.size) - counts[LEASED])
        if startable <= 0:
            continue
        if line == READY:
            new = replace(new, head_id=task.id, head_needs=bucket_key(task), following=startable - 1)
        else:
            new = replace(new, declined_head_id=task.id)
        if not task.head:
            tasks.put(
                replace(task, head=True, turn=task.turn or unused_turn or (context.lease_now_ms, context.number()))
            )
            unused_turn = UNSET
    for head_id in () if old is None else (old.head_id, old.declined_head_id):
        if head_id and head_id not in (new.head_id, new.declined_head_id, changed.id):
            # It keeps its turn. Otherwise a steady flow of higher priorities would starve it.
            tasks.put(replace(tasks[head_id], head=UNSET))
    if new != old:
        rows.put(new)


def first(tasks: Rows[Message], key: PartitionKey) -> Message | None:
    """Return the task of a partition that must start before the other ready ones."""
    return tasks.first(IN_PARTITION, (key, READY))


def running(tasks: Rows[Message], key: PartitionKey) -> Iterator[Message]:
    """Iterate over the tasks that count against a partition's limit."""
    return tasks.ordered(IN_PARTITION, (key, LEASED))


def running_count(tasks: Rows[Message], key: PartitionKey) -> int:
    return tasks.count(IN_PARTITION, (key, LEASED))


def following(view: View, message: Message) -> int:
    """Return how many tasks could start after the heads that have this message's queue, run tree and requirements."""
    return view.rows(PARTITIONS).total(FOLLOWING, (message.mailbox_id, message.path[0], bucket_key(message)))


LARGEST: Ordered[Partition] = Ordered(group=lambda p: p.mailbox_id, order=lambda p: (-p.size, p.name, p.root_id))
FOLLOWING: Sum[Partition] = Sum(
    group=lambda p: (p.mailbox_id, p.root_id, p.head_needs) if p.following else None, amount=lambda p: p.following
)

PARTITIONS = Table("partitions", Partition, key=lambda p: p.key, watchable=False, indexes=(LARGEST, FOLLOWING))
