"""Crash recovery at startup: reconcile the snapshot with the WAL and restore the state machine.

An interrupted snapshot installation is completed or discarded. The WAL's install marker names the snapshot, and
`CURRENT` shows whether the node had switched to it. After that, the log must contain the snapshot's last entry. If it
does not, data was lost or mixed up and the node refuses to start, because a node that has lost acknowledged writes must
not vote or acknowledge.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.interfaces import InstallMark, MemoryReading, SnapshotStore, WalPort, Worker
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import NewerSnapshotError, SnapshotError
from runstate_cluster.storage.snapshot_loader import load_snapshot
from runstate_cluster.storage.snapshot_settings import SnapshotSettings
from runstate_cluster.wal.records import REPLACE_NODE_ADVICE, WalIdentity
from runstate_statemachine.machine import Machine
from runstate_statemachine.store.locators import attach


@dataclass(frozen=True)
class SnapshotResources:
    """The dependencies of the snapshot code.

    Attributes:
        folder: The directory of snapshots.
        worker: The snapshot thread.
        owner: The identity of the WAL that the snapshots belong to.
        limits: Intervals and size limits.
        points: Faults to inject in tests.
        condemn: Permanently disables the data directory and records the reason.
        has_room: Returns whether the disk has space for optional writes. Called in the snapshot thread.
        read_memory: Samples the node's memory, and logs if it is low. Called on the event loop.
    """

    folder: SnapshotStore
    worker: Worker
    owner: WalIdentity
    limits: SnapshotSettings = field(default_factory=SnapshotSettings)
    points: Failpoints = field(default_factory=Failpoints)
    condemn: Callable[[str], None] = lambda reason: None
    has_room: Callable[[], bool] = lambda: True
    read_memory: Callable[[], MemoryReading | None] = lambda: None


async def recover(wal: WalPort, resources: SnapshotResources, machine: Machine) -> Snapshot:
    """Restore a new state machine from the current snapshot, and return that snapshot for further writes.

    The state machine reads finished records from the snapshot, so keep it open. Raises SnapshotError with the cause
    and the remedy.
    """
    try:
        return await _recover(wal, resources, machine)
    except _MismatchError as error:
        raise SnapshotError(f"{error}. {REPLACE_NODE_ADVICE}") from error
    except NewerSnapshotError:
        raise
    except SnapshotError as error:
        advice = REPLACE_NODE_ADVICE if wal.first_index > 1 else _REBUILD_ADVICE
        raise SnapshotError(f"{error}. {advice}") from error


class _MismatchError(SnapshotError):
    """The snapshot and the WAL do not match. Either may have lost data, so rebuilding the snapshot is unsafe."""


_REBUILD_ADVICE = (
    "The WAL still has every entry: move `image/` out of the data directory and restart the node to rebuild the "
    "snapshot."
)


async def _recover(wal: WalPort, resources: SnapshotResources, machine: Machine) -> Snapshot:
    folder, worker = resources.folder, resources.worker
    name = folder.current()
    if name is None:
        name = next_name(folder)
        file = await worker.run(lambda: folder.open(name))
        await worker.run(file.flush)  # otherwise a crash could leave CURRENT naming an invalid file
        await worker.run(lambda: folder.switch(name))
    else:
        file = await worker.run(lambda: folder.open(name))
    try:
        snapshot = Snapshot(name, file, resources.owner, resources.points)
        _resolve_install(wal, snapshot)
        _check_log_covers_snapshot(wal, snapshot)
        if snapshot.meta is not None:
            # A node that the kernel kills while it loads has then logged why.
            meta, store = await load_snapshot(snapshot, worker, lambda _: resources.read_memory())
            machine.restore(meta.values, store)
        else:
            attach(machine.store, snapshot.source.read)
    except BaseException:
        worker.submit(file.close)
        raise
    for other in folder.names():
        if other != name:
            await worker.run(partial(folder.remove, other))
    machine.freeze()  # start tracking changes from here
    return snapshot


def next_name(folder: SnapshotStore) -> str:
    """Return a snapshot name with a higher number than any in the directory."""
    numbers = [int(name.partition("-")[2]) for name in (*folder.names(), folder.current() or "image-0")]
    return f"image-{max(numbers, default=0) + 1}"


def _resolve_install(wal: WalPort, snapshot: Snapshot) -> None:
    """Complete an interrupted installation if it had switched `CURRENT`; otherwise discard it."""
    mark = wal.mark
    if mark is None:
        return
    if snapshot.name == mark.folder:
        if snapshot.meta is None or (snapshot.meta.index, snapshot.meta.term, snapshot.meta.content) != (
            mark.index,
            mark.term,
            mark.content,
        ):
            raise SnapshotError(f"{snapshot.name} is not the snapshot that was installed there at index {mark.index}")
        align_log(wal, mark)
    wal.set_mark(None)
    wal.sync()


def align_log(wal: WalPort, mark: InstallMark) -> None:
    """Make the log continue from an installed snapshot.

    A log that contains the snapshot's last entry (same index and term) matches it up to there and is kept (Raft paper,
    section 7). Any other log is replaced by that entry.
    """
    if not has_entry(wal, mark.index, mark.term):
        wal.clear()
        wal.add(mark.command, mark.index, mark.term)


def has_entry(wal: WalPort, index: int, term: int) -> bool:
    """Return whether the log contains an entry with this index and term."""
    return wal.first_index <= index <= wal.last_index and wal.term_at(index) == term


def _check_log_covers_snapshot(wal: WalPort, snapshot: Snapshot) -> None:
    if snapshot.meta is None:
        if wal.first_index > 1:
            raise _MismatchError(
                f"the log starts at entry {wal.first_index}, but no snapshot covers the earlier entries"
            )
    elif not has_entry(wal, snapshot.meta.index, snapshot.meta.term):
        raise _MismatchError(
            f"the snapshot and the WAL do not match: the snapshot ends at entry {snapshot.meta.index} of term "
            f"{snapshot.meta.term}, which is not in the log (entries {wal.first_index} to {wal.last_index})"
        )
