"""Builds the messages with which a leader sends a snapshot to a `SingleNode`."""

from __future__ import annotations

import msgspec

from runstate_cluster.raft.messages import InstallChunk, InstallSnapshot
from runstate_cluster.storage.snapshot_format import SnapshotMeta, encode_meta, seal
from runstate_cluster.wal.records import WalIdentity
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry, genesis_entry
from runstate_statemachine.store.snapshot import ContentDigest, record_name
from tests.cluster_simulation.harness.cluster import WALL_MS
from tests.cluster_simulation.harness.single_node import INCARNATIONS, command


class Offer:
    """n2's snapshot at entry `index`. All entries after genesis have the same term.

    Attributes:
        log: (command, index, term) of every entry up to `index`, and a few more.
        records: The stored records by name.
    """

    def __init__(self, index: int = 50, entry_term: int = 3, further: int = 10) -> None:
        genesis = b"\x20" + genesis_entry("lone", INCARNATIONS, WALL_MS, bytes(16))
        self.index, self.entry_term = index, entry_term
        self.log = [(genesis, 1, 1)]
        self.log += [(command(f"o{at}", lease_now_ms=at), at, entry_term) for at in range(2, index + further + 1)]
        self.machine = run(Machine(), self.log[:index])
        content = ContentDigest()
        self.records: dict[bytes, bytes] = {}
        for table, rows in self.machine.store.dump().items():
            for key, data in rows.items():
                name = record_name(table, msgspec.msgpack.decode(key))
                hashed, self.records[name] = seal(name, data)
                content.add(hashed)
        values = self.machine.freeze().values
        owner = WalIdentity("lone", "n2", INCARNATIONS["n2"])
        self.meta = SnapshotMeta(owner, index, entry_term, content.digest, content.records, values)

    def install(self, term: int = 4, transfer: int = 1, round: int = 7, commit: int = 60) -> InstallSnapshot:
        meta, last = encode_meta(self.meta), self.log[self.index - 1][0]
        return InstallSnapshot(term, transfer, round, self.index, self.entry_term, last, meta, commit)

    def chunks(self, term: int = 4, transfer: int = 1, size: int = 40) -> list[InstallChunk]:
        """Split the records into chunks, followed by an empty final chunk, as a leader does."""
        records = sorted(self.records.items())
        parts = [records[place : place + size] for place in range(0, len(records), size)] + [[]]
        return [
            InstallChunk(term, transfer, number, msgspec.msgpack.encode(part), number == len(parts) - 1)
            for number, part in enumerate(parts)
        ]


def run(machine: Machine, log: list[tuple[bytes, int, int]]) -> Machine:
    for data, index, _ in log:
        machine.apply(index, decode_entry(data[1:]))
    return machine
