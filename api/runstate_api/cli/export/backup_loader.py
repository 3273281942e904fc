"""Load the part of a backup that the export of one space needs.

Messages, tasks, histories and `once` results go to a temporary file. As on a node, memory holds only their keys and
indexes.
"""

from collections import deque
from collections.abc import Iterator
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, BinaryIO

from runstate_cluster.backup.format import BackupError, Reader
from runstate_statemachine.core.cluster_record import CLUSTER
from runstate_statemachine.core.settings_history import SETTINGS_HISTORIES
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.budgets.boundaries import UPGRADES
from runstate_statemachine.primitives.budgets.keys import KEYS
from runstate_statemachine.primitives.budgets.spending import BY_MODEL, BY_TAG
from runstate_statemachine.primitives.budgets.state import BUDGETS
from runstate_statemachine.primitives.budgets.task_costs import COSTS
from runstate_statemachine.primitives.groups.cancellation import CANCELLATIONS
from runstate_statemachine.primitives.groups.members import MEMBERS
from runstate_statemachine.primitives.groups.state import GROUPS
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import RECORDS, SENT
from runstate_statemachine.primitives.job_waits.state import JOB_WAITS
from runstate_statemachine.primitives.once.state import ONCE
from runstate_statemachine.primitives.pools.state import POOLS
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.quotas.state import QUOTAS
from runstate_statemachine.primitives.tasks import costs
from runstate_statemachine.primitives.tasks.hooks import HOOKS
from runstate_statemachine.primitives.timers.state import FIRINGS, TIMERS
from runstate_statemachine.primitives.work_limits.state import LIMITS
from runstate_statemachine.runs.ended_keys import ENDED_KEYS
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store import locators
from runstate_statemachine.store.snapshot import RECORD_ERRORS, Loader, SnapshotStateError, decode_record
from runstate_statemachine.store.tables import Table
from runstate_statemachine.tenancy.spaces import SPACES

ON_DISK: tuple[Table[Any], ...] = (MESSAGES, ONCE, histories.HISTORIES, RECORDS, SENT, COSTS, ENDED_KEYS)
IN_MEMORY: tuple[Table[Any], ...] = (
    *(CLUSTER, SPACES, RUNS, LIMITS, TIMERS, FIRINGS, GROUPS, MEMBERS),
    *(QUEUES, QUOTAS, POOLS, BUDGETS, KEYS, BY_MODEL, BY_TAG, UPGRADES, SETTINGS_HISTORIES),
    *(JOB_WAITS, CANCELLATIONS, HOOKS, costs.UPGRADES),
)
BATCH_RECORDS = 8  # batches load faster, but a record can have over 100 KB
SIZE_BITS = 32  # a locator is a record's offset in the file, followed by its size


def load_space(reader: Reader, space_id: str, scratch: BinaryIO) -> Machine:
    """Return a read-only state machine with the space's exported tables. It reads from the empty file `scratch`.

    Raises:
        BackupError: The backup is corrupt.
        OSError: Writing to `scratch` failed.
    """
    loader = Loader()
    try:
        for table, records in groupby(_records_of(reader, space_id), itemgetter(0)):
            while batch := list(islice(records, BATCH_RECORDS)):
                if table in ON_DISK:
                    contents = [data for _, _, data in batch]
                    loader.add_located(table.name, [_append(scratch, data) for data in contents], contents)
                else:
                    for _, name, data in batch:
                        loader.add(name, data)
        deque(loader.finish(), 0)
    except (SnapshotStateError, *RECORD_ERRORS) as error:
        raise BackupError(f"this release cannot load its records: {error}") from error
    scratch.flush()

    def read(table: Table[Any], key: object, locator: int) -> Record:
        offset, size = divmod(locator, 1 << SIZE_BITS)
        scratch.seek(offset)
        return decode_record(table, scratch.read(size))

    locators.attach(loader.store, read)
    machine = Machine()
    machine.restore(reader.head.values, loader.store)
    return machine


def _records_of(reader: Reader, space_id: str) -> Iterator[tuple[Table[Any], bytes, bytes]]:
    """Yield the table, name and content of each record that the export needs."""
    tables = {table.name.encode(): table for table in (*ON_DISK, *IN_MEMORY)}
    for name, data in reader:
        table = tables.get(name.partition(b"\x00")[0])
        if table is not None and (table.space is None or table.space(decode_record(table, data)) == space_id):
            yield table, name, data


def _append(scratch: BinaryIO, data: bytes) -> int:
    """Write a record, and return its locator."""
    offset = scratch.tell()
    scratch.write(data)
    return offset << SIZE_BITS | len(data)
