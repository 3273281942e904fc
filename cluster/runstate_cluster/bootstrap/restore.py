"""Create a new cluster from a backup, in the empty data directory of its first node (`runstate restore`).

The backup is verified and copied into a snapshot, which is loaded as a node would load it. A restore thus needs about
as much memory as a node. One `cluster.restore` entry then sets the new cluster ID, members and epoch, and ends all
leases (see `runstate_statemachine.membership.restore`). The snapshot is advanced to that entry, and the log starts with
it. The other members start with empty directories, receive the snapshot and then become voters, as after `runstate
recover`.

The snapshot and the WAL are written to a staging directory and moved into place once both are durable. Moving the WAL
is the last step and commits the restore. Until then the data directory counts as empty, and the restore can be run
again.
"""

import logging
import os
import secrets
import shutil
import time
from dataclasses import dataclass
from pathlib import Path

from runstate_cluster.backup.format import BackupError, BackupHeader, Reader, Source
from runstate_cluster.bootstrap.force_new_cluster import RecoveryError, ReplicaSummary, inspect_replica
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.fatal import fatal
from runstate_cluster.runtime.filesystem import make_directory, sync_directory
from runstate_cluster.storage.data_directory import (
    SNAPSHOT_FOLDER,
    WAL_FOLDER,
    DataDirectory,
    DataDirectoryError,
    open_data_directory,
)
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.storage.snapshot_format import SnapshotError, SnapshotMeta, seal
from runstate_cluster.storage.snapshot_loader import drop_store, load_snapshot
from runstate_cluster.wal.archive import Archive
from runstate_cluster.wal.log import FORMAT
from runstate_cluster.wal.records import ENTRY_COMMAND, WalError, WalIdentity, WalState
from runstate_cluster.wal.store import WalStore
from runstate_statemachine.machine import Machine
from runstate_statemachine.membership.restore import Restore, restore_operation
from runstate_statemachine.schema.log_entry import decode_entry, encode_entry, genesis_entry
from runstate_statemachine.schema.types import time_text
from runstate_statemachine.store.locators import take_outdated
from runstate_statemachine.store.snapshot import ContentDigest

STAGING_FOLDER = "restoring"
SNAPSHOT_NAME = "image-1"
BATCH_RECORDS = 4096
BATCH_BYTES = 4 << 20
CLOCK_TOLERANCE_MS = 10_000

log = logging.getLogger("cluster.restoration")

LOADED = failpoints.declare("restore.loaded", "the backup is loaded from a snapshot in the staging directory")
WRITTEN = failpoints.declare("restore.written", "the new snapshot and WAL are durable in the staging directory")
SNAPSHOT_IN_PLACE = failpoints.declare("restore.imaged", "the snapshot is in place; the WAL is not")


@dataclass(frozen=True)
class _InitialLog:
    """The identity, genesis entry and first log entry of the restored cluster."""

    identity: WalIdentity
    genesis: bytes
    entry: bytes
    index: int
    term: int


async def restore_cluster(
    source: Source,
    path: Path,
    node_id: str,
    members: list[str],
    *,
    archive: Path | None = None,
    points: failpoints.Failpoints | None = None,
) -> ReplicaSummary:
    """Restore a backup into an empty data directory, and return a summary of the new cluster.

    Args:
        source: The backup.
        members: The IDs of all members of the new cluster, including this node.
        archive: The node's `journal_archive` option.

    Raises:
        BackupError: The backup is incomplete or corrupt, or the directory cannot be used.
    """
    points = points or failpoints.Failpoints()
    try:
        directory = open_data_directory(path, node_id)
        try:
            _require_empty(directory)
            try:
                initial = await _stage_snapshot(Reader(source), directory, members, points)
            except Exception:
                shutil.rmtree(directory.path / STAGING_FOLDER, ignore_errors=True)
                raise
            _commit(initial, directory.path, points)
        finally:
            directory.close()
        if archive is not None:
            archived = Archive(archive, node_id)
            archived.add(initial.index, initial.term, ENTRY_COMMAND + initial.entry)
            archived.close()
        return await inspect_replica(path, node_id)
    except (DataDirectoryError, SnapshotError, WalError, RecoveryError) as error:
        raise BackupError(str(error)) from error
    except OSError as error:
        raise BackupError(
            f"failed to write to {path}: {error.strerror or error}. Free some space and run the restore again"
        ) from error


def _require_empty(directory: DataDirectory) -> None:
    if directory.has_wal:
        raise BackupError(
            f"{directory.path} already holds {directory.node_id} of cluster {directory.cluster_id}. A restore needs "
            "an empty data directory: move this one aside"
        )
    for leftover in (STAGING_FOLDER, SNAPSHOT_FOLDER):  # from an interrupted restore
        shutil.rmtree(directory.path / leftover, ignore_errors=True)


async def _stage_snapshot(
    reader: Reader, directory: DataDirectory, members: list[str], points: failpoints.Failpoints
) -> _InitialLog:
    """Write the new cluster's snapshot to the staging directory, and return the log that belongs to it."""
    header = reader.head
    identity = WalIdentity(
        secrets.token_hex(16), directory.node_id, directory.incarnation, FORMAT, header.feature_level
    )
    make_directory(directory.path / STAGING_FOLDER)
    folder = SnapshotDirectory(directory.path / STAGING_FOLDER / SNAPSHOT_FOLDER)
    _fill_snapshot(reader, folder, identity)
    snapshot = Snapshot(SNAPSHOT_NAME, folder.open(SNAPSHOT_NAME), identity)
    try:
        machine = await _load(snapshot)
        points.reach(LOADED)
        initial = _apply_restore_entry(machine, header, identity, members)
        frozen = machine.freeze()
        snapshot.write(frozen, initial.index, initial.term, take_outdated(machine.store, frozen.dirty, ()))
    finally:
        snapshot.close()
    folder.switch(SNAPSHOT_NAME)
    await drop_store(machine.store)  # the verification loads another of the same size
    return initial


def _apply_restore_entry(
    machine: Machine, header: BackupHeader, identity: WalIdentity, members: list[str]
) -> _InitialLog:
    """Build the `cluster.restore` entry and apply it to the state machine."""
    now_ms = time.time_ns() // 1_000_000
    if now_ms < machine.wall_now_ms - CLOCK_TOLERANCE_MS:
        log.warning(
            "this machine's clock (%s) is behind the time in the backup (%s); correct the wrong clock before "
            "restoring this backup again, because IDs and generations are derived from the time",
            time_text(now_ms),
            time_text(machine.wall_now_ms),
        )
    index, term = header.index + 1, header.term + 1
    node_id, incarnation = identity.node_id, identity.incarnation
    request = Restore(
        cluster_id=identity.cluster_id,
        node_id=node_id,
        incarnation=incarnation,
        now_ms=now_ms,
        members=sorted(members),
    )
    entry = encode_entry(
        machine.lease_now_ms, machine.wall_now_ms, secrets.token_bytes(16), [restore_operation(request)], [("", 0, 0)]
    )
    (outcome,) = machine.apply(index, decode_entry(entry)).outcomes
    if outcome.code:
        raise BackupError(f"failed to create a cluster from the backup: {outcome.body.decode()}")
    # As after a recovery, entry 1 names the old cluster and matches no incarnation of another member.
    listed = {member: incarnation if member == node_id else 0 for member in members}
    genesis = genesis_entry(header.cluster_id, listed, now_ms, secrets.token_bytes(16), machine.feature_level)
    return _InitialLog(identity, genesis, entry, index, term)


def _commit(initial: _InitialLog, path: Path, points: failpoints.Failpoints) -> None:
    """Write the WAL next to the staged snapshot, and move both into place."""
    staging = path / STAGING_FOLDER
    index, term = initial.index, initial.term
    store = WalStore(str(staging / WAL_FOLDER), create=True)
    try:
        state = WalState(term, initial.identity.node_id, index, index, index, term)
        entries = [(ENTRY_COMMAND + initial.entry, index, term)]
        store.commit(state, entries, identity=initial.identity, genesis=initial.genesis)
    finally:
        store.close()
    sync_directory(staging / WAL_FOLDER)
    points.reach(WRITTEN)
    os.rename(staging / SNAPSHOT_FOLDER, path / SNAPSHOT_FOLDER)
    sync_directory(path)
    points.reach(SNAPSHOT_IN_PLACE)
    os.rename(staging / WAL_FOLDER, path / WAL_FOLDER)
    sync_directory(path)
    staging.rmdir()


def _fill_snapshot(reader: Reader, folder: SnapshotDirectory, identity: WalIdentity) -> None:
    """Copy the backup into a new snapshot, where finished records go straight into segments."""
    header, content = reader.head, ContentDigest()
    snapshot = Snapshot(SNAPSHOT_NAME, folder.open(SNAPSHOT_NAME, draft=True), identity)
    try:
        batch: list[tuple[bytes, bytes]] = []
        size = 0
        for name, data in reader:
            hashed, stored = seal(name, data)
            content.add(hashed)
            batch.append((name, stored))
            size += len(stored)
            if len(batch) >= BATCH_RECORDS or size >= BATCH_BYTES:
                snapshot.fill(batch, header.values)
                batch, size = [], 0
        snapshot.fill(batch, header.values)
        snapshot.finish(
            SnapshotMeta(identity, header.index, header.term, content.digest, content.records, header.values)
        )
    finally:
        snapshot.close()


async def _load(snapshot: Snapshot) -> Machine:
    """Return a state machine that reads finished records from the snapshot and tracks its changes."""
    worker, machine = DiskThread(fatal), Machine()
    try:
        meta, store = await load_snapshot(snapshot, worker)
    finally:
        worker.close()
    machine.restore(meta.values, store)
    machine.freeze()
    return machine


__all__ = ["BackupError", "restore_cluster"]
