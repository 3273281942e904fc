"""The last copy becomes a cluster of its own: what is left to do when a majority of the disks is lost.

Run by an operator on the data directory of the one node that is left, while no node runs on it. The state that this
node has becomes the state of a new cluster with a new id, in which its disk alone counts; the other members join with
empty disks. What the lost disks had acknowledged and this one never got is gone, and nobody can tell what that was.

The log of this node is taken as it is, to its end: what it has beyond the last entry that it knew to be committed may
have been acknowledged. Behind it comes one entry of a new term, `cluster.recover`, which is committed because the only
member of the new cluster has it. Nodes of the old cluster that come back are refused by the cluster's id.

The steps: (1) everything is read and checked as at a start; (2) identity.json notes the new cluster's id, from here on
no node starts on this directory; (3) one journal transaction gives the log its new owner and its last entry; (4) one
image transaction gives the image its new owner; (5) everything is read and checked again; (6) identity.json is of the
new cluster. Each is durable before the next. After a crash the command goes on where it was.
"""

import secrets
import time
from dataclasses import dataclass
from pathlib import Path

import lmdb
import msgspec

from runstate_cluster.raft.state import ENTRY, NO_OP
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
    "recovery.planned", "no node starts on the directory any more, the log is of the old cluster"
)
OWNED = failpoints.declare("recovery.owned", "log and image are of the new cluster, not checked yet")
CHECKED = failpoints.declare("recovery.checked", "the directory is about to become the new cluster's")
ENDED = failpoints.declare("recovery.ended", "the directory is the new cluster's, nobody has been told")


class RecoveryError(Exception):
    """Nothing was recovered, or not to the end. The message says why and what to do."""


@dataclass(frozen=True)
class ReplicaSummary:
    """What a directory holds. members: the ones that counted by its state, with their incarnations. others: every other
    member. condemned: why no node may start on it any more; None if one may."""

    node_id: str
    incarnation: int
    cluster_id: str
    last_index: int
    last_term: int
    epoch: int
    members: dict[str, int]
    others: list[str]
    condemned: str | None = None

    @property
    def counted(self) -> bool:
        """Whether the votes and acknowledgements of this disk counted."""
        return self.members.get(self.node_id) == self.incarnation


async def inspect_replica(path: Path, node_id: str) -> ReplicaSummary:
    """What a recovery of this directory would begin with. Changes nothing but what a start does too.

    Raises RecoveryError as `recover_cluster`.
    """
    directory = _open(path, node_id)
    try:
        if directory.recovering_to is not None:
            raise RecoveryError(
                f"a recovery of {path} as cluster {directory.recovering_to} was interrupted: confirm it again to go on"
            )
        return await _read(directory)
    except (WalError, SnapshotError, FormatError) as error:
        raise RecoveryError(str(error)) from error
    finally:
        directory.close()


async def recover_cluster(path: Path, node_id: str, points: failpoints.Failpoints | None = None) -> ReplicaSummary:
    """Make a new cluster of the copy in this data directory, or finish what an earlier call began. Returns what it is.

    Raises RecoveryError when the directory is in use, of another node, without a journal or damaged, or when its node
    is a majority by itself.
    """
    points = points or failpoints.Failpoints()
    directory = _open(path, node_id)
    try:
        if directory.recovering_to is None:
            found = await _read(directory)
            if found.counted and len(found.members) == 1:
                raise RecoveryError(
                    f"{node_id} is the only member of cluster {found.cluster_id} that counts: it needs no other to go "
                    "on. Start it; there is nothing to recover"
                )
            directory.plan_recovery(secrets.token_hex(16))
            points.reach(PLANNED)
        await _change_owner(directory, points)
        points.reach(OWNED)
        made = await _read(directory)
        if made.cluster_id != directory.recovering_to or made.members != {node_id: directory.incarnation}:
            raise RecoveryError(f"what was written is not what was to be: {made}. Keep the directory and report it")
        points.reach(CHECKED)
        directory.finish_recovery()
        points.reach(ENDED)
        return made
    except (WalError, SnapshotError, FormatError, lmdb.Error, OSError) as error:
        raise RecoveryError(str(error)) from error
    finally:
        directory.close()


def _open(path: Path, node_id: str) -> DataDirectory:
    if not (path / IDENTITY_FILE).exists():  # opening it would make it a new node's
        raise RecoveryError(f"{path} holds no node: `data` must name the data directory of the node that is left")
    try:
        directory = open_data_directory(path, node_id, recovering=True)
    except DataDirectoryError as error:
        raise RecoveryError(str(error)) from error
    if not directory.has_wal:
        directory.close()
        raise RecoveryError(
            f"{path} is a node's that never had a journal: there is nothing to recover. Start its nodes and run "
            "`runstate bootstrap`"
        )
    return directory


async def _read(directory: DataDirectory) -> ReplicaSummary:
    """Bring image and log together as a start does, and apply the whole log to see that it can be."""
    journal = directory.open_wal()
    try:
        machine, _ = await _replay(directory, journal)
        known = cluster(machine.store)
        assert known is not None
        return ReplicaSummary(
            directory.node_id,
            directory.incarnation,
            known.cluster_id,
            journal.last_index,
            journal.last_term,
            known.epoch,
            dict(known.members),
            [name for name in machine.member_ids() if name != directory.node_id],
            directory.condemned,
        )
    finally:
        journal.close()


async def _replay(directory: DataDirectory, journal: Wal) -> tuple[Machine, int]:
    """The machine behind the last entry of the log, and the index of the image that it began with, 0 without one."""
    worker, machine = DiskThread(fatal), Machine()
    try:
        ground = SnapshotResources(SnapshotDirectory(directory.path / SNAPSHOT_FOLDER), worker, journal.identity)
        image = await recover(journal, ground, machine)
        worker.submit(image.close)
    finally:
        worker.close()
    index = image.index + 1
    while entries := journal.entries(index, READ_ENTRIES, READ_BYTES):
        for command, index, _ in entries:
            if command[0] == ENTRY:
                machine.apply(index, decode_entry(memoryview(command)[1:]))
            elif command[0] != NO_OP:
                raise FormatError(f"entry {index} holds a command of type {command[0]}, which this build does not know")
        machine.freeze()  # nobody writes an image of this: what it notes of changes is not kept
        index += 1
    return machine, image.index


async def _change_owner(directory: DataDirectory, points: failpoints.Failpoints) -> None:
    """Log and image become the new cluster's, the log with the entry that makes it so."""
    assert directory.recovering_to is not None
    journal = directory.open_wal()
    old, new = journal.identity, msgspec.structs.replace(journal.identity, cluster_id=directory.recovering_to)
    try:
        if old != new:
            machine, image_index = await _replay(directory, journal)
            state, entries = _with_recovery_entry(journal, machine, new, max(image_index, journal.first_index))
    finally:
        journal.close()
    if old != new:
        store = WalStore(directory.wal_path, points=points)
        try:
            store.commit(state, entries, identity=new)
        finally:
            store.close()
    _change_snapshot_owner(directory, new)


def _with_recovery_entry(
    journal: Wal, machine: Machine, new: WalIdentity, first_index: int
) -> tuple[WalState, list[LogEntry]]:
    """The log from first_index on, which the image ends with, and the entry of the recovery; with term and vote.

    The clocks of that entry are those of the state: nothing becomes due by it.
    """
    index, term = journal.last_index + 1, journal.getCurrentTerm() + 1
    operation = recover_operation(new.cluster_id, new.node_id, new.incarnation, time.time_ns() // 1_000_000)
    entry = encode_entry(machine.lease_now_ms, machine.wall_now_ms, secrets.token_bytes(16), [operation], [("", 0, 0)])
    entries = journal.entries(first_index, index - first_index)
    entries.append((bytes((ENTRY,)) + entry, index, term))
    return WalState(term, new.node_id, index, first_index, index, term), entries


def _change_snapshot_owner(directory: DataDirectory, new: WalIdentity) -> None:
    folder = SnapshotDirectory(directory.path / SNAPSHOT_FOLDER)
    name = folder.current()
    if name is None:
        return
    file = folder.open(name)
    try:
        snapshot = file.reader()
        try:
            data = snapshot.meta()
        finally:
            snapshot.close()
        if data is not None:
            meta = decode_meta(data)
            if meta.owner != new:
                with file.transaction() as transaction:
                    owned = msgspec.structs.replace(meta, owner=new)
                    transaction.replace(META_KEY, encode_meta(owned))
    finally:
        file.close()
