"""Write the data directory of a one-node cluster directly, which is much faster than sending it requests."""

import time
from pathlib import Path

from runstate_cluster.storage.data_directory import open_data_directory
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry, genesis_entry
from runstate_statemachine.store import locators

_TERM = 2
_SNAPSHOT = "image-1"


class OfflineNode:
    """A state machine that has applied the first entry of a new cluster, and its snapshot."""

    def __init__(self, path: Path, node_id: str, created_at_ms: int) -> None:
        self._directory = open_data_directory(path, node_id)
        genesis = genesis_entry("cls_bench", {node_id: self._directory.incarnation}, created_at_ms, bytes(16))
        self._directory.write_genesis(genesis)
        self._wal, self._snapshots = self._directory.open_wal(), SnapshotDirectory(path / "image")
        self._snapshot = Snapshot(_SNAPSHOT, self._snapshots.open(_SNAPSHOT), self._wal.identity)
        self.machine = Machine()
        locators.attach(self.machine.store, self._snapshot.source.read)
        self.machine.freeze()  # starts tracking changes
        self.machine.apply(1, decode_entry(genesis))

    def write_snapshot(self) -> None:
        """Write the changes since the last call, and drop the finished records from memory, as a node does."""
        store, frozen = self.machine.store, self.machine.freeze()
        self._snapshot.write(frozen, self.machine.index, _TERM, locators.take_outdated(store, frozen.dirty, ()))
        self._snapshot.source.refresh()
        locators.relocate(store, self._snapshot.take_moves(), ())

    def close(self) -> None:
        """Write the snapshot, and a log that ends with its last entry, as recovery requires."""
        self.write_snapshot()
        self._snapshot.close()
        self._snapshots.switch(_SNAPSHOT)
        self._wal.setCurrentTerm(_TERM, None)
        self._wal.clear()
        self._wal.add(b"\x01", self.machine.index, _TERM)  # a no-op
        self._wal.setRaftCommitIndex(self.machine.index)
        self._wal.sync()
        self._wal.close()
        self._directory.close()


def snapshot_bytes(path: Path) -> int:
    """Return the disk space of the snapshot in a node's data directory."""
    return sum(512 * file.stat().st_blocks for file in path.glob("image/*/*"))


def wall_ms() -> int:
    return time.time_ns() // 1_000_000
