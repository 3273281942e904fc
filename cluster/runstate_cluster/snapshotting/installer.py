"""Install a snapshot received from the leader (Raft paper, section 7).

1. A WAL transaction writes an install marker that names the snapshot and its directory.
2. The snapshot is received into that directory, synced, verified and loaded next to the live state
(`IncomingSnapshot`). Nothing that the node serves depends on it yet, so it can be discarded at any time.
3. `CURRENT` is switched to the new directory.
4. A WAL transaction restarts the log at the snapshot's last entry and clears the marker. The state machine switches to
the loaded store.

Steps 3 and 4 run in one iteration of the Raft loop, with nothing in between. At startup, `storage.crash_recovery`
completes an installation that had passed step 3 and discards any other.

If both states do not fit in memory, step 2 only verifies the snapshot, and the node exits after step 3. Its next start
loads the new state alone.

Invariants: a snapshot at or below the commit index, or whose last entry is in the log, changes nothing; the follower
acknowledges what it already has. The commit, applied and acknowledged indexes never decrease.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NoReturn

import msgspec

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.follower import AppendHandler
from runstate_cluster.raft.messages import InstallChunk, InstallProgress, InstallSnapshot
from runstate_cluster.raft.state import GENESIS_INDEX
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.background_tasks import BackgroundTasks
from runstate_cluster.runtime.fatal import InvariantViolation
from runstate_cluster.runtime.interfaces import InstallMark, Pressure
from runstate_cluster.snapshotting.writer import SnapshotWriter
from runstate_cluster.storage.crash_recovery import SnapshotResources, align_log, has_entry, next_name
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import SnapshotError, SnapshotMeta, decode_meta
from runstate_cluster.storage.snapshot_loader import drop_store, load_snapshot, verify_snapshot
from runstate_statemachine.store.tables import Store

MARKED = failpoints.declare(
    "install.marked", "the install marker is written; the snapshot directory is about to be created"
)
FILLING = failpoints.declare("install.filling", "a received chunk is about to be written to the new snapshot")
FILLED = failpoints.declare("install.filled", "the new snapshot has all its records and is about to be synced")
SYNCED = failpoints.declare("install.synced", "the new snapshot is durable and about to be verified and loaded")
LOADED = failpoints.declare("install.loaded", "the new snapshot is loaded; CURRENT is about to be switched")
SWITCHED = failpoints.declare("install.switched", "the new snapshot is current; the log is not yet aligned with it")
REPLACED = failpoints.declare("install.replaced", "the log is aligned; the old snapshot is about to be removed")

log = logging.getLogger("cluster.install")

_records = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]])


class _NoRoomError(Exception):
    """The received state does not fit in memory next to the live one."""


class IncomingSnapshot:
    """A snapshot that is being received. The snapshot thread writes its chunks in order; then it is synced and loaded.

    Args:
        frame: The leader's offer.
        mark: The install marker in the WAL.
        on_progress: Called with the numbers of chunks written and records loaded.
        on_ready: Called once `loaded`, `verified` or `failure` is set.
        has_room: Returns whether loading may continue.

    Attributes:
        heard_at: When the latest chunk arrived.
        verified: The snapshot is intact, but was not loaded for lack of memory.
    """

    def __init__(
        self,
        leader_id: str,
        frame: InstallSnapshot,
        mark: InstallMark,
        meta: SnapshotMeta,
        now: float,
        resources: SnapshotResources,
        tasks: BackgroundTasks,
        *,
        on_progress: Callable[[int, int], None],
        on_ready: Callable[[], None],
        has_room: Callable[[], bool],
    ) -> None:
        self.leader_id = leader_id
        self.frame = frame
        self.mark = mark
        self.meta = meta
        self.heard_at = now
        self.complete = False  # the last chunk has arrived
        self.loaded: tuple[Snapshot, SnapshotMeta, Store] | None = None
        self.verified = False
        self.failure: str | None = None
        self._has_room = has_room
        self._resources = resources
        self._tasks = tasks
        self._on_progress = on_progress
        self._on_ready = on_ready
        self._chunks = 0
        self._snapshot: Snapshot | None = None  # owned by the snapshot thread until all chunks are written
        self._loading: asyncio.Task[None] | None = None
        self._dropped = False

    def add(self, number: int, records: bytes, last: bool, now: float) -> None:
        """Queue the next chunk for writing. Late and duplicate chunks are ignored."""
        if number != self._chunks or self.complete:
            return
        self.heard_at = now
        self._chunks += 1
        self.complete = last
        self._resources.worker.submit(partial(self._fill, records, last), lambda _: self._on_filled(number + 1, last))

    def _fill(self, records: bytes, last: bool) -> None:
        """Write one chunk. Runs in the snapshot thread."""
        resources, name = self._resources, self.mark.folder
        if self._snapshot is None:
            resources.points.reach(MARKED)
            self._snapshot = Snapshot(name, resources.folder.open(name, draft=True), resources.owner)
        resources.points.reach(FILLING)
        self._snapshot.fill(_records.decode(records), self.meta.values)
        if last:
            resources.points.reach(FILLED)
            self._snapshot.finish(self.meta)
            self._snapshot.close()
            self._snapshot = Snapshot(name, resources.folder.open(name), resources.owner, resources.points)
            resources.points.reach(SYNCED)

    def _on_filled(self, chunks: int, last: bool) -> None:
        if self._dropped:
            return
        self._on_progress(chunks, 0)
        if last:
            self._loading = self._tasks.start(self._load)

    async def _load(self) -> None:
        snapshot = self._snapshot
        assert snapshot is not None

        def progress(records: int) -> None:
            if self._dropped:
                raise SnapshotError("the installation was aborted")
            self._on_progress(self._chunks, records)

        def progress_while_room(records: int) -> None:
            progress(records)
            if not self._has_room():
                raise _NoRoomError

        try:
            with suppress(_NoRoomError):
                self.loaded = snapshot, *await load_snapshot(snapshot, self._resources.worker, progress_while_room)
            if self.loaded is None:
                await verify_snapshot(snapshot, self._resources.worker, progress)
                self.verified = True
        except SnapshotError as error:
            self.failure = str(error)
        self._loading = None
        if self._dropped:
            self._remove()
        else:
            self._on_ready()

    def drop(self) -> None:
        """Discard the snapshot. If it is being loaded, it is removed when loading stops."""
        self._dropped = True
        if self._loading is None:
            self._remove()

    def _remove(self) -> None:
        if self.loaded is not None:
            self._tasks.start(partial(drop_store, self.loaded[2]))
            self.loaded = None
        self._resources.worker.submit(self._discard)

    def _discard(self) -> None:
        """Close and remove the file. Runs in the snapshot thread."""
        if self._snapshot is not None:
            self._snapshot.close()
            self._resources.folder.remove(self.mark.folder)

    def close_file(self) -> None:
        """Close the file at shutdown. The next startup removes it."""
        self._resources.worker.submit(lambda: None if self._snapshot is None else self._snapshot.close())


class SnapshotInstaller:
    """The follower's side of a snapshot transfer.

    Args:
        on_installed: Called with the snapshot's metadata after it has replaced this node's state.
        on_offered: Called with the leader's commit index when an installation starts.
    """

    def __init__(
        self,
        context: RaftContext,
        append_handler: AppendHandler,
        writer: SnapshotWriter,
        resources: SnapshotResources,
        *,
        on_installed: Callable[[SnapshotMeta], None],
        on_offered: Callable[[int], None],
    ) -> None:
        self._state = context.state
        self._machine = context.machine
        self._outbox = context.outbox
        self._append_handler = append_handler
        self._writer = writer
        self._resources = resources
        self._on_installed = on_installed
        self._on_offered = on_offered
        self._schedule = context.schedule
        self._fatal = context.fatal
        self._incoming: IncomingSnapshot | None = None
        self._tasks = BackgroundTasks(context.fatal, "installing a snapshot")

    # ------------------------------------------------------------------ steps 1 and 2

    def on_install(self, node_id: str, frame: InstallSnapshot, now: float) -> None:
        """Handle the leader's offer of a snapshot."""
        state = self._state
        if not self._append_handler.accept_leader(node_id, frame.term, now):
            self._report_progress(node_id, frame.transfer, -1)
            return
        if frame.index <= state.commit_index:
            self._append_handler.acknowledge(node_id, frame.round, state.commit_index)
            return
        if has_entry(state.wal, frame.index, frame.entry_term):
            self._append_handler.acknowledge(node_id, frame.round, frame.index)
            return
        if self._incoming is not None:
            if self._incoming.complete:
                return  # about to install an earlier offer; its acknowledgement will update the leader
            self._abandon(self._incoming, "the leader offered another snapshot")
        try:
            meta = decode_meta(frame.meta)
        except SnapshotError as error:
            log.error("rejected the snapshot at index %d from %s: %s", frame.index, node_id, error)
            self._report_progress(node_id, frame.transfer, -1)
            return
        owner = meta.owner
        if (owner.cluster_id, meta.index, meta.term) != (
            self._resources.owner.cluster_id,
            frame.index,
            frame.entry_term,
        ):
            raise InvariantViolation(f"{node_id} offered a snapshot of another cluster or entry: {meta}")
        self._begin(node_id, frame, meta, now)

    def _begin(self, node_id: str, frame: InstallSnapshot, meta: SnapshotMeta, now: float) -> None:
        mark = InstallMark(
            frame.index, frame.entry_term, frame.command, meta.content, next_name(self._resources.folder)
        )
        self._incoming = IncomingSnapshot(
            node_id,
            frame,
            mark,
            meta,
            now,
            self._resources,
            self._tasks,
            on_progress=lambda chunks, records: self._report_progress(node_id, frame.transfer, chunks, records),
            on_ready=self._schedule,
            has_room=self._has_room,
        )
        self._state.wal.set_mark(mark)
        self._on_offered(frame.commit_index)
        self._report_progress(node_id, frame.transfer, 0)  # sent after the marker is durable; starts the chunks
        log.warning(
            "this node is too far behind for the log; receiving the snapshot at index %d from %s", mark.index, node_id
        )

    def _has_room(self) -> bool:
        """Return False if memory is full and a restart would help, because it drops the live state."""
        reading = self._resources.read_memory()
        return reading is None or reading.pressure < Pressure.FULL or self._state.applied_index <= GENESIS_INDEX

    def on_chunk(self, node_id: str, frame: InstallChunk, now: float) -> None:
        """Handle a chunk of the offered snapshot. Chunks of other transfers are dropped."""
        incoming = self._incoming
        if not self._append_handler.accept_leader(node_id, frame.term, now) or incoming is None:
            return
        if (incoming.leader_id, incoming.frame.term, incoming.frame.transfer) == (node_id, frame.term, frame.transfer):
            incoming.add(frame.number, frame.records, frame.last, now)

    def _report_progress(self, node_id: str, transfer: int, chunks: int, records: int = 0) -> None:
        self._outbox.put(node_id, InstallProgress(self._state.term, transfer, chunks, records))
        self._schedule()

    # ------------------------------------------------------------------ steps 3 and 4

    def install_if_ready(self) -> None:
        """Install a loaded snapshot, or abort one that failed to load.

        Called before the iteration's WAL sync, which makes these changes durable.
        """
        incoming = self._incoming
        if incoming is not None and incoming.failure is not None:
            self._report_progress(incoming.leader_id, incoming.frame.transfer, -1)
            self._abandon(incoming, incoming.failure)
            return
        if incoming is None or (incoming.loaded is None and not incoming.verified):
            return
        state, mark = self._state, incoming.mark
        if state.is_leader or mark.index <= state.commit_index or has_entry(state.wal, mark.index, mark.term):
            self._abandon(incoming, "the log has caught up in the meantime")
        elif self._writer.pause():  # otherwise retried after the write in progress
            if self._append_handler.acknowledged_index >= mark.index:
                raise InvariantViolation(
                    f"entry {mark.index} of term {mark.term} is committed, but this node acknowledged a different "
                    "entry there"
                )
            if incoming.verified:
                self._install_by_restart(mark)
            self._install(incoming)

    def _install_by_restart(self, mark: InstallMark) -> NoReturn:
        self._resources.folder.switch(mark.folder)
        self._fatal(
            f"not enough memory to load the snapshot at index {mark.index} next to the current state. The snapshot is "
            "saved: restart the node to finish installing it"
        )

    def _install(self, incoming: IncomingSnapshot) -> None:
        assert incoming.loaded is not None
        state, points, mark = self._state, self._resources.points, incoming.mark
        snapshot, meta, store = incoming.loaded
        points.reach(LOADED)
        self._resources.folder.switch(snapshot.name)
        points.reach(SWITCHED)
        align_log(state.wal, mark)
        state.wal.set_mark(None)
        state.advance_to_snapshot(mark.index)
        self._incoming = None
        old_snapshot, old_store = self._writer.snapshot, self._machine.restore(meta.values, store)
        self._writer.switch(snapshot)
        self._resources.worker.submit(partial(self._remove_old, old_snapshot))
        self._tasks.start(partial(drop_store, old_store))
        log.info("installed the snapshot at index %d (%d records)", meta.index, meta.records)
        self._on_installed(meta)
        if state.leader_id is not None:
            # Round numbers are per term, so a round of an earlier term must not acknowledge one of a later term.
            same = (state.leader_id, state.term) == (incoming.leader_id, incoming.frame.term)
            self._append_handler.acknowledge(state.leader_id, incoming.frame.round if same else 0, mark.index)

    def _remove_old(self, snapshot: Snapshot) -> None:
        """Close and remove the replaced snapshot. Runs in the snapshot thread."""
        self._resources.points.reach(REPLACED)
        snapshot.close()
        self._resources.folder.remove(snapshot.name)

    # ------------------------------------------------------------------ aborting

    def tick(self, now: float) -> None:
        incoming = self._incoming
        if (
            incoming is not None
            and not incoming.complete
            and now - incoming.heard_at > self._resources.limits.stalled_s
        ):
            self._abandon(incoming, f"no chunk received for {self._resources.limits.stalled_s:.0f} s")

    def on_disconnected(self, node_id: str) -> None:
        incoming = self._incoming
        if incoming is not None and not incoming.complete and incoming.leader_id == node_id:
            self._abandon(incoming, f"the connection to {node_id} was closed")

    def _abandon(self, incoming: IncomingSnapshot, reason: str) -> None:
        log.warning("aborted installing the snapshot at index %d: %s", incoming.mark.index, reason)
        self._incoming = None
        self._writer.resume()
        self._state.wal.set_mark(None)
        incoming.drop()
        self._schedule()

    def close(self) -> None:
        """Cancel background work at shutdown. The next startup discards an unfinished installation."""
        self._tasks.cancel()

    def close_file(self) -> None:
        """After `close`, close the file of an installation in progress."""
        if self._incoming is not None:
            self._incoming.close_file()
