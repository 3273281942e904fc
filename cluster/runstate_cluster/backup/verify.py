"""Verify a backup.

Verification decodes and discards each record. It needs memory for only one frame, and a backup that passes can be
restored by this build.
"""

from dataclasses import dataclass, field
from typing import Any

import msgspec

from runstate_cluster.backup.format import BackupError, BackupHeader, Reader
from runstate_statemachine.registry import PRIMITIVES
from runstate_statemachine.store.tables import TABLES, Table
from runstate_statemachine.tenancy.spaces import SPACES

assert PRIMITIVES  # importing them declares every table


@dataclass
class SpaceSummary:
    """A space in a backup. `name` is empty if the space has been deleted."""

    name: str = ""
    records: int = 0


@dataclass(frozen=True)
class BackupSummary:
    """The contents of a backup.

    Attributes:
        head: The backup's header.
        bytes: The backup's size.
        tables: Number of records by table.
        spaces: The spaces by ID.
    """

    head: BackupHeader
    bytes: int
    tables: dict[str, int]
    spaces: dict[str, SpaceSummary] = field(default_factory=dict)


def verify_backup(reader: Reader) -> BackupSummary:
    """Read and summarize a whole backup. Raises BackupError if it is corrupt or this build cannot read it."""
    spaces: dict[str, SpaceSummary] = {}
    decoders: dict[bytes, tuple[Table[Any], Any]] = {}
    for name, data in reader:
        kind = name.partition(b"\x00")[0]
        try:
            table, decode = decoders.get(kind) or decoders.setdefault(kind, _decoder(kind))
            record = decode(data)
            space = None if table.space is None else table.space(record)
        except (KeyError, UnicodeError, msgspec.DecodeError) as error:
            raise BackupError(f"this release cannot decode record {name[:80]!r}: {error}") from error
        if table is SPACES:
            spaces.setdefault(record.id, SpaceSummary()).name = record.name
        if space:  # stored responses to operator requests have no space
            spaces.setdefault(space, SpaceSummary()).records += 1
    return BackupSummary(reader.head, reader.bytes, dict(sorted(reader.tables.items())), dict(sorted(spaces.items())))


def _decoder(kind: bytes) -> tuple[Table[Any], Any]:
    table = TABLES[kind.decode()]
    return table, msgspec.msgpack.Decoder(table.record).decode
