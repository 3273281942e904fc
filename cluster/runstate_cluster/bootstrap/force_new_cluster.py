"""Recover from quorum loss by forcing a new cluster from the sole surviving replica (`runstate recover`).

The operator runs this on the data directory of a stopped node. Its state becomes the state of a cluster with a new ID,
in which it is the only voter. The other members join with empty disks, and nodes of the old cluster are rejected by ID.
Writes that only the lost disks had are gone, and there is no way to list them.

The whole log is kept, because entries after the known commit index may have been acknowledged. A `cluster.recover`
entry is appended in a new term. It is committed because the only voter has it.

Each step is durable before the next, and running the command again resumes after a crash:

1. Read and verify everything, as at startup.
2. Record the new cluster ID in identity.json. From here on no node can start on the directory.
3. In one WAL transaction, change the log's owner and append the recovery entry.
4. In one snapshot transaction, change the snapshot's owner.
5. Read and verify everything again.
6. Assign identity.json to the new cluster.
"""

import secrets
import time
from dataclasses import dataclass
from pathlib import Path

import lmdb
import msgspec

from runstate_cluster.raft.state import ENTRY, GENESIS_INDEX, NO_OP
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.fatal import fatal
from runstate_cluster.storage.crash_recovery import SnapshotResources, recover
from runstate_cluster.storage.data_directory import (
    IDENTITY_FILE,
    SNAPSHOT_FOLDER,
    DataDirectory,
    DataDirectoryError,
    open_data_directory,
)
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.storage.snapshot_format import META_KEY, SnapshotError, decode_meta, encode_meta
from runstate_cluster.wal.log import Wal, WalError
from runstate_cluster.wal.records import LogEntry, WalIdentity, WalState
from runstate_cluster.wal.store import WalStore
from runstate_statemachine.core.cluster_record import cluster
from runstate_statemachine.machine import Machine
from runstate_statemachine.membership.replacement import recover_operation
from runstate_statemachine.schema.log_entry import FormatError, decode_entry, encode_entry

READ_ENTRIES = 64
READ_BYTES = 1 << 20

PLANNED = failpoints.declare(
    "recovery.planned", "identity.json records the recovery; the WAL still has the old cluster ID"
)
OWNED = failpoints.declare("recovery.owned", "the WAL and snapshot have the new cluster ID but are not yet verified")
CHECKED = failpoints.declare("recovery.checked", "the directory is about to be assigned to the new cluster")
ENDED = failpoints.declare("recovery.ended", "the recovery is complete but not yet reported")


class RecoveryError(Exception):
    """The recovery failed or is incomplete. The message gives the cause and the remedy."""


@dataclass(frozen=True)
class ReplicaSummary:
    """What a data directory contains.

    Attributes:
        members: The voters according to its state, with their incarnations.
        others: The IDs of all other members.
        condemned: The reason why the directory is permanently disabled, if it is.
        committed_voters: The number of voters at the stored commit index, whose quorum it needs when it starts.
    """

    node_id: str
    incarnation: int
    cluster_id: str
    last_index: int
    last_term: int
    epoch: int
    members: dict[str, int]
    others: list[str]
    condemned: str | None = None
    committed_voters: int = 1

    @property
    def counted(self) -> bool:
        """Whether this directory's incarnation is a voter."""
        return self.members.get(self.node_id) == self.incarnation


async def inspect_replica(path: Path, node_id: str) -> ReplicaSummary:
    """Summarize the state that a recovery would start from. Changes nothing beyond normal crash recovery.

    Raises RecoveryError like `recover_cluster`.
    """
    directory = _open(path, node_id)
    try:
        if directory.recovering_to is not None:
            raise RecoveryError(
                f"the recovery of {path} as cluster {directory.recovering_to} was interrupted: confirm it again to "
                "resume"
            )
        return await _read(directory)
    except (WalError, SnapshotError, FormatError) as error:
        raise RecoveryError(str(error)) from error
    finally:
        directory.close()


async def recover_cluster(path: Path, node_id: str, points: failpoints.Failpoints | None = None) -> ReplicaSummary:
    """Force a new cluster from this data directory, or resume an interrupted recovery. Returns the new state.

    Raises RecoveryError if the directory is in use, another node's, corrupt or without a WAL, or if its node already
    forms a quorum alone.
    """
    points = points or failpoints.Failpoints()
    directory = _open(path, node_id)
    try:
        if directory.recovering_to is None:
            found = await _read(directory)
            if found.counted and len(found.members) == found.committed_voters == 1:
                raise RecoveryError(
                    f"{node_id} is the only voter of cluster {found.cluster_id} and has a quorum alone, so there is "
                    "nothing to recover. Start the node"
                )
            directory.plan_recovery(secrets.token_hex(16))
            points.reach(PLANNED)
        await _change_owner(directory, points)
        points.reach(OWNED)
        recovered = await _read(directory)
        if recovered.cluster_id != directory.recovering_to or recovered.members != {node_id: directory.incarnation}:
            raise RecoveryError(
                f"verification after the recovery found an unexpected state: {recovered}. Keep the directory and "
                "report this bug"
            )
        points.reach(CHECKED)
        directory.finish_recovery()
        points.reach(ENDED)
        return recovered
    except (WalError, SnapshotError, FormatError, lmdb.Error, OSError) as error:
        raise RecoveryError(str(error)) from error
    finally:
        directory.close()


def _open(path: Path, node_id: str) -> DataDirectory:
    if not (path / IDENTITY_FILE).exists():  # opening it would create a new identity
        raise RecoveryError(f"{path} is not a data directory: set `data` to the directory of the surviving node")
    try:
        directory = open_data_directory(path, node_id, recovering=True)
    except DataDirectoryError as error:
        raise RecoveryError(str(error)) from error
    if not directory.has_wal:
        directory.close()
        raise RecoveryError(
            f"{path} has never had a WAL, so there is nothing to recover. Start the nodes and run `runstate bootstrap`"
        )
    return directory


async def _read(directory: DataDirectory) -> ReplicaSummary:
    """Run crash recovery, replay the whole log to verify it, and summarize the result."""
    wal = directory.open_wal()
    try:
        machine, _, committed_voters = await _replay(directory, wal)
        known = cluster(machine.store)
        assert known is not None
        return ReplicaSummary(
            directory.node_id,
            directory.incarnation,
            known.cluster_id,
            wal.last_index,
            wal.last_term,
            known.epoch,
            dict(known.members),
            [name for name in machine.member_ids() if name != directory.node_id],
            directory.condemned,
            committed_voters,
        )
    finally:
        wal.close()


async def _replay(directory: DataDirectory, wal: Wal) -> tuple[Machine, int, int]:
    """Return the state machine after the last entry, the snapshot's index (0 if none) and the result of `_apply_log`.

    The snapshot is closed on return, so the state machine can no longer read finished records.
    """
    worker, machine = DiskThread(fatal), Machine()
    try:
        resources = SnapshotResources(SnapshotDirectory(directory.path / SNAPSHOT_FOLDER), worker, wal.identity)
        snapshot = await recover(wal, resources, machine)
        try:
            committed_voters = _apply_log(wal, machine, snapshot.index + 1)
        finally:
            worker.submit(snapshot.close)
    finally:
        worker.close()
    return machine, snapshot.index, committed_voters


def _apply_log(wal: Wal, machine: Machine, index: int) -> int:
    """Apply the log from `index`, and return the number of voters at the stored commit index."""
    commit_index, voters = max(wal.getRaftCommitIndex(), GENESIS_INDEX), len(machine.members())
    while entries := wal.entries(index, READ_ENTRIES, READ_BYTES):
        for command, index, _ in entries:
            if command[0] == ENTRY:
                machine.apply(index, decode_entry(memoryview(command)[1:]))
            elif command[0] != NO_OP:
                raise FormatError(f"entry {index} has command type {command[0]}, which this build does not support")
            if index <= commit_index:
                voters = len(machine.members())
        machine.freeze()  # discard the tracked changes; no snapshot is written here
        index += 1
    return voters


async def _change_owner(directory: DataDirectory, points: failpoints.Failpoints) -> None:
    """Give the WAL and the snapshot the new cluster ID, and append the recovery entry."""
    assert directory.recovering_to is not None
    wal = directory.open_wal()
    old, new = wal.identity, msgspec.structs.replace(wal.identity, cluster_id=directory.recovering_to)
    try:
        if old != new:
            machine, snapshot_index, _ = await _replay(directory, wal)
            state, entries = _with_recovery_entry(wal, machine, new, max(snapshot_index, wal.first_index))
    finally:
        wal.close()
    if old != new:
        store = WalStore(directory.wal_path, points=points)
        try:
            store.commit(state, entries, identity=new)
        finally:
            store.close()
    _change_snapshot_owner(directory, new)


def _with_recovery_entry(
    wal: Wal, machine: Machine, new: WalIdentity, first_index: int
) -> tuple[WalState, list[LogEntry]]:
    """Return the new Raft state, and the log from `first_index` followed by the recovery entry.

    The entry repeats the state machine's clocks, so that it causes no deadline to pass.
    """
    index, term = wal.last_index + 1, wal.getCurrentTerm() + 1
    operation = recover_operation(new.cluster_id, new.node_id, new.incarnation, time.time_ns() // 1_000_000)
    entry = encode_entry(machine.lease_now_ms, machine.wall_now_ms, secrets.token_bytes(16), [operation], [("", 0, 0)])
    entries = wal.entries(first_index, index - first_index)
    entries.append((bytes((ENTRY,)) + entry, index, term))
    return WalState(term, new.node_id, index, first_index, index, term), entries


def _change_snapshot_owner(directory: DataDirectory, new: WalIdentity) -> None:
    folder = SnapshotDirectory(directory.path / SNAPSHOT_FOLDER)
    name = folder.current()
    if name is None:
        return
    file = folder.open(name)
    try:
        reader = file.reader()
        try:
            data = reader.meta()
        finally:
            reader.close()
        if data is not None:
            meta = decode_meta(data)
            if meta.owner != new:
                with file.transaction() as transaction:
                    owned = msgspec.structs.replace(meta, owner=new)
                    transaction.replace(META_KEY, encode_meta(owned))
    finally:
        file.close()
