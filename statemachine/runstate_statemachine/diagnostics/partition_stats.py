"""The largest partitions of a queue."""

from itertools import islice

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.queues import partitions
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.partitions import LARGEST, PARTITIONS, Partition
from runstate_statemachine.primitives.queues.records import DECLINED, DELAYED, IN_PARTITION, LEASED, READY
from runstate_statemachine.schema.types import Response

LISTED_MAX = 20


class PartitionView(Response, frozen=True):
    """A partition. `scopeId` is its top-level run, and `perPartition` is the limit of its next task."""

    name: str
    scope_id: str
    waiting: int
    running: int
    per_partition: int | UnsetType = UNSET


def count(view: View, mailbox_id: str) -> int:
    return view.rows(PARTITIONS).count(LARGEST, mailbox_id)


def largest(view: View, mailbox_id: str) -> list[PartitionView]:
    return [_view(view, one) for one in islice(view.rows(PARTITIONS).ordered(LARGEST, mailbox_id), LISTED_MAX)]


def _view(view: View, partition: Partition) -> PartitionView:
    tasks, key = view.rows(MESSAGES), partition.key
    running = partitions.running_count(tasks, key)
    states = (READY, DECLINED, LEASED, DELAYED)
    task = next(one for state in states for one in tasks.ordered(IN_PARTITION, (key, state)))
    return PartitionView(partition.name, partition.root_id, partition.size - running, running, task.per_partition)
