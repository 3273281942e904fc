"""What is in a backup, looked through or made into a machine again.

To look through it makes every record into what it is and lets go of it again: that takes no more memory than one part
of the backup, and a backup that passes is one that this build can restore.
"""

from collections import deque
from dataclasses import dataclass, field
from typing import Any

import msgspec

from runstate_cluster.backup.format import BackupError, BackupHeader, Reader, Source
from runstate_statemachine.machine import Machine
from runstate_statemachine.registry import PRIMITIVES
from runstate_statemachine.store.snapshot import Loader, SnapshotStateError
from runstate_statemachine.store.tables import TABLES, Table
from runstate_statemachine.tenancy.spaces import SPACES

assert PRIMITIVES  # with them every table is declared


@dataclass
class SpaceSummary:
    """name: for people, "" for one that is not there any more."""

    name: str = ""
    records: int = 0


@dataclass(frozen=True)
class BackupSummary:
    """head: of the backup. bytes: its size. spaces: by id. tables: records of each kind."""

    head: BackupHeader
    bytes: int
    tables: dict[str, int]
    spaces: dict[str, SpaceSummary] = field(default_factory=dict)


def verify_backup(reader: Reader) -> BackupSummary:
    """Raises BackupError for a backup that is not whole, or that this build cannot read."""
    spaces: dict[str, SpaceSummary] = {}
    decoders: dict[bytes, tuple[Table[Any], Any]] = {}
    for name, data in reader:
        kind = name.partition(b"\x00")[0]
        try:
            table, decode = decoders.get(kind) or decoders.setdefault(kind, _decoder(kind))
            record = decode(data)
            space = None if table.space is None else table.space(record)
        except (KeyError, UnicodeError, msgspec.DecodeError) as error:
            raise BackupError(f"record {name[:80]!r} is none of this release: {error}") from error
        if table is SPACES:
            spaces.setdefault(record.id, SpaceSummary()).name = record.name
        if space:  # answers to the operator's calls are of none
            spaces.setdefault(space, SpaceSummary()).records += 1
    return BackupSummary(reader.head, reader.bytes, dict(sorted(reader.tables.items())), dict(sorted(spaces.items())))


def _decoder(kind: bytes) -> tuple[Table[Any], Any]:
    table = TABLES[kind.decode()]
    return table, msgspec.msgpack.Decoder(table.record).decode


def load_machine(source: Source) -> tuple[Machine, BackupHeader]:
    """The machine that was backed up. It takes as much memory as a node. Raises BackupError as `look_through`."""
    loader, reader = Loader(), Reader(source)
    try:
        for name, data in reader:
            loader.add(name, data)
        deque(loader.finish(), 0)
    except SnapshotStateError as error:
        raise BackupError(str(error)) from error
    machine = Machine()
    machine.restore(reader.head.values, loader.store)
    return machine, reader.head
