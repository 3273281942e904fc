"""Create a new cluster from a backup, in the empty data directory of its first node (`runstate restore`).

The backup is verified and loaded into a state machine. One `cluster.restore` entry then sets the new cluster ID,
members and epoch, and ends all leases (see `runstate_statemachine.membership.restore`). The result is written as a
snapshot and a log that starts with that entry. The other members start with empty directories, receive the snapshot and
then become voters, as after `runstate recover`.

The snapshot and the WAL are written to a staging directory and moved into place once both are durable. Moving the WAL
is the last step and commits the restore. Until then the data directory counts as empty, and the restore can be run
again.
"""

import logging
import os
import secrets
import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from runstate_cluster.backup.format import BackupError, BackupHeader, Source
from runstate_cluster.backup.verify import load_machine
from runstate_cluster.bootstrap.force_new_cluster import RecoveryError, ReplicaSummary, inspect_replica
from runstate_cluster.runtime import failpoints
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
from runstate_cluster.wal.archive import Archive
from runstate_cluster.wal.log import FORMAT
from runstate_cluster.wal.records import ENTRY_COMMAND, WalError, WalIdentity, WalState
from runstate_cluster.wal.store import WalStore
from runstate_statemachine.machine import Machine
from runstate_statemachine.membership.restore import Restore, restore_operation
from runstate_statemachine.schema.log_entry import decode_entry, encode_entry, genesis_entry
from runstate_statemachine.schema.types import time_text
from runstate_statemachine.store.snapshot import ContentDigest, records_of

STAGING_FOLDER = "restoring"
BATCH_RECORDS = 4096
CLOCK_TOLERANCE_MS = 10_000

log = logging.getLogger("cluster.restoration")

LOADED = failpoints.declare("restore.loaded", "the backup is loaded; nothing is written yet")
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
            machine, header = load_machine(source)
            points.reach(LOADED)
            initial = _apply_restore_entry(machine, header, directory, members)
            _write(machine, initial, directory.path, points)
            del machine  # the verification below loads another of the same size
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


def _apply_restore_entry(
    machine: Machine, header: BackupHeader, directory: DataDirectory, members: list[str]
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
    node_id, incarnation = directory.node_id, directory.incarnation
    request = Restore(
        cluster_id=secrets.token_hex(16),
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
    identity = WalIdentity(request.cluster_id, node_id, incarnation, FORMAT, machine.feature_level)
    return _InitialLog(identity, genesis, entry, index, term)


def _write(machine: Machine, initial: _InitialLog, path: Path, points: failpoints.Failpoints) -> None:
    staging = path / STAGING_FOLDER
    make_directory(staging)
    _write_snapshot(machine, initial, SnapshotDirectory(staging / SNAPSHOT_FOLDER))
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


def _write_snapshot(machine: Machine, initial: _InitialLog, folder: SnapshotDirectory) -> None:
    name, content = "image-1", ContentDigest()

    def sealed() -> Iterator[tuple[bytes, bytes]]:
        for record, data in records_of(machine.store):
            hashed, stored = seal(record, data)
            content.add(hashed)
            yield record, stored

    snapshot = Snapshot(name, folder.open(name, draft=True), initial.identity)
    try:
        records = sealed()
        while batch := list(islice(records, BATCH_RECORDS)):
            snapshot.fill(batch, machine.values)
        owner, index, term = initial.identity, initial.index, initial.term
        snapshot.finish(SnapshotMeta(owner, index, term, content.digest, content.records, machine.values))
    finally:
        snapshot.close()
    folder.switch(name)


__all__ = ["BackupError", "restore_cluster"]
