"""A new cluster made of a backup, on the empty data directory of its first node, while no node runs there.

The whole backup is read and checked, and becomes a machine again. One entry is put behind it, `cluster.restore`, which
gives the cluster its new id, its members and its epoch, and ends all leases (`runstate_statemachine.membership.restore`). What comes of
that is written as a node would have it: an image, and a log that begins with this entry. The other members start with
empty directories and get the image; they count once they have it, as after a recovery of a last copy.

Image and journal are made in a folder of their own and moved into place when both are durable, the journal last: with
it the directory is the new cluster's. Before that moment it is an empty one, whatever lies in it, and the restore is
run again.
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

LOADED = failpoints.declare("restore.loaded", "a backup is read; nothing of the new cluster is written yet")
WRITTEN = failpoints.declare("restore.written", "image and journal of the new cluster are durable, not in place yet")
SNAPSHOT_IN_PLACE = failpoints.declare("restore.imaged", "the image is in place and the journal is not")


@dataclass(frozen=True)
class _InitialLog:
    """What the new cluster's log begins with."""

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
    """Make a cluster of the backup that `source` reads, on this data directory. Returns what it is.

    members: all that it shall have, this node included. archive: the node's `journal_archive`.
    Raises BackupError when the backup is not whole, or the directory cannot be used: then nothing was made.
    """
    points = points or failpoints.Failpoints()
    try:
        directory = open_data_directory(path, node_id)
        try:
            _require_empty(directory)
            machine, head = load_machine(source)
            points.reach(LOADED)
            beginning = _apply_restore_entry(machine, head, directory, members)
            _write(machine, beginning, directory.path, points)
            del machine  # the check below makes another one of the same size
        finally:
            directory.close()
        if archive is not None:
            kept = Archive(archive, node_id)
            kept.add(beginning.index, beginning.term, ENTRY_COMMAND + beginning.entry)
            kept.close()
        return await inspect_replica(path, node_id)
    except (DataDirectoryError, SnapshotError, WalError, RecoveryError) as error:
        raise BackupError(str(error)) from error
    except OSError as error:
        raise BackupError(
            f"{path} cannot be written: {error.strerror or error}. Free space, and restore again"
        ) from error


def _require_empty(directory: DataDirectory) -> None:
    if directory.has_wal:
        raise BackupError(
            f"{directory.path} holds {directory.node_id} of cluster {directory.cluster_id}, and is left as it is: a "
            "backup is restored to an empty directory. Move it away"
        )
    for left in (STAGING_FOLDER, SNAPSHOT_FOLDER):  # by a restore that was interrupted
        shutil.rmtree(directory.path / left, ignore_errors=True)


def _apply_restore_entry(
    machine: Machine, head: BackupHeader, directory: DataDirectory, members: list[str]
) -> _InitialLog:
    """Apply the entry with which the new cluster begins."""
    now_ms = time.time_ns() // 1_000_000
    if now_ms < machine.wall_now_ms - CLOCK_TOLERANCE_MS:
        log.warning(
            "the clock of this machine says %s, and the backup has what was done at %s: whichever is wrong, set it "
            "right before this backup is restored again, for ids and generations go by it",
            time_text(now_ms),
            time_text(machine.wall_now_ms),
        )
    index, term = head.index + 1, head.term + 1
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
        raise BackupError(f"the state of the backup cannot be made a cluster: {outcome.body.decode()}")
    # As after a recovery, entry 1 names the first cluster, and no disk that another member comes with.
    listed = {member: incarnation if member == node_id else 0 for member in members}
    genesis = genesis_entry(head.cluster_id, listed, now_ms, secrets.token_bytes(16), machine.feature_level)
    identity = WalIdentity(request.cluster_id, node_id, incarnation, FORMAT, machine.feature_level)
    return _InitialLog(identity, genesis, entry, index, term)


def _write(machine: Machine, beginning: _InitialLog, path: Path, points: failpoints.Failpoints) -> None:
    draft = path / STAGING_FOLDER
    make_directory(draft)
    _write_snapshot(machine, beginning, SnapshotDirectory(draft / SNAPSHOT_FOLDER))
    index, term = beginning.index, beginning.term
    store = WalStore(str(draft / WAL_FOLDER), create=True)
    try:
        state = WalState(term, beginning.identity.node_id, index, index, index, term)
        entries = [(ENTRY_COMMAND + beginning.entry, index, term)]
        store.commit(state, entries, identity=beginning.identity, genesis=beginning.genesis)
    finally:
        store.close()
    sync_directory(draft / WAL_FOLDER)
    points.reach(WRITTEN)
    os.rename(draft / SNAPSHOT_FOLDER, path / SNAPSHOT_FOLDER)
    sync_directory(path)
    points.reach(SNAPSHOT_IN_PLACE)
    os.rename(draft / WAL_FOLDER, path / WAL_FOLDER)
    sync_directory(path)
    draft.rmdir()


def _write_snapshot(machine: Machine, beginning: _InitialLog, folder: SnapshotDirectory) -> None:
    name, content = "image-1", ContentDigest()

    def sealed() -> Iterator[tuple[bytes, bytes]]:
        for record, data in records_of(machine.store):
            hashed, stored = seal(record, data)
            content.add(hashed)
            yield record, stored

    image = Snapshot(name, folder.open(name, draft=True), beginning.identity)
    try:
        records = sealed()
        while some := list(islice(records, BATCH_RECORDS)):
            image.fill(some)
        owner, index, term = beginning.identity, beginning.index, beginning.term
        image.finish(SnapshotMeta(owner, index, term, content.digest, content.records, machine.values))
    finally:
        image.close()
    folder.switch(name)


__all__ = ["BackupError", "restore_cluster"]
