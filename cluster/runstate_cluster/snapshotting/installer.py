"""An image from the leader takes the place of this node's own, in four steps (Raft paper, section 7).

1. One journal transaction marks which image is being installed, and where.
2. The image is received into a directory of its own, synced, verified, and loaded beside the serving state
   (`runstate_cluster.snapshotting.installer`).
3. The images' directory switches to it.
4. One journal transaction lets the log begin with the image's last entry and takes the mark away. Then the state is
   exchanged.

Steps 3 and 4 follow each other in one turn, so that nothing comes between. A node that ends before step 3 forgets the
install, after it it finishes it (`runstate_cluster.storage.crash_recovery`).

Invariants: an image at or below the commit index, or whose last entry the log holds, changes nothing and is answered
with what this node has; commit, applied and acknowledged index never fall.

An image from the leader while it is being received: step 2 of an install (`runstate_cluster.snapshotting.installer`).

Chunks are put into a directory of their own in the image thread, one after the other. Behind the last one the image is
synced, opened again and loaded, every record and the whole digest checked; then it can take the place of the node's
own. Until then nothing that the node serves knows of it, and it can be dropped at any moment, at the latest by the next
start.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

import msgspec

from runstate_cluster.raft.follower import AppendHandler
from runstate_cluster.raft.messages import InstallChunk, InstallProgress, InstallSnapshot
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.background_tasks import BackgroundTasks
from runstate_cluster.runtime.fatal import Fatal, InvariantViolation
from runstate_cluster.runtime.interfaces import InstallMark
from runstate_cluster.snapshotting.writer import SnapshotWriter
from runstate_cluster.storage.crash_recovery import SnapshotResources, align_log, has_entry, next_name
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import SnapshotError, SnapshotMeta, decode_meta
from runstate_cluster.storage.snapshot_loader import drop_store, load_snapshot
from runstate_statemachine.machine import Machine
from runstate_statemachine.store.tables import Store

MARKED = failpoints.declare("install.marked", "an install is marked; its directory is about to be made")
FILLING = failpoints.declare("install.filling", "a received chunk is about to be put into the new image")
FILLED = failpoints.declare("install.filled", "the new image has all its records and is about to be synced")
SYNCED = failpoints.declare("install.synced", "the new image is durable and about to be verified and loaded")

_records = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]])


class IncomingSnapshot:
    """An image that arrives from leader_id, by this Install frame. mark: as it is in the journal. heard_at: when the
    last of it came.

    moved: called with (chunks put away, records loaded) whenever there are more. ready: called once it is loaded, or
    cannot be; then `failure` says why.
    """

    def __init__(
        self,
        leader_id: str,
        frame: InstallSnapshot,
        mark: InstallMark,
        meta: SnapshotMeta,
        now: float,
        ground: SnapshotResources,
        tasks: BackgroundTasks,
        *,
        moved: Callable[[int, int], None],
        ready: Callable[[], None],
    ) -> None:
        self.leader_id = leader_id
        self.frame = frame
        self.mark = mark
        self.meta = meta
        self.heard_at = now
        self.complete = False  # the last chunk has come
        self.loaded: tuple[Snapshot, SnapshotMeta, Store] | None = None
        self.failure: str | None = None
        self._resources = ground
        self._tasks = tasks
        self._on_progress = moved
        self._on_ready = ready
        self._chunks = 0
        self._snapshot: Snapshot | None = None  # belongs to the image thread until all chunks are put away
        self._loading: asyncio.Task[None] | None = None
        self._dropped = False

    def add(self, number: int, records: bytes, last: bool, now: float) -> None:
        """A chunk came. Any but the next one is late or doubled, and is passed over."""
        if number != self._chunks or self.complete:
            return
        self.heard_at = now
        self._chunks += 1
        self.complete = last
        self._resources.worker.submit(partial(self._fill, records, last), lambda _: self._on_filled(number + 1, last))

    def _fill(self, records: bytes, last: bool) -> None:
        """In the image thread."""
        ground, name = self._resources, self.mark.folder
        if self._snapshot is None:
            ground.points.reach(MARKED)
            self._snapshot = Snapshot(name, ground.folder.open(name, draft=True), ground.owner)
        ground.points.reach(FILLING)
        self._snapshot.fill(_records.decode(records))
        if last:
            ground.points.reach(FILLED)
            self._snapshot.finish(self.meta)
            self._snapshot.close()
            self._snapshot = Snapshot(name, ground.folder.open(name), ground.owner, ground.points)
            ground.points.reach(SYNCED)

    def _on_filled(self, chunks: int, last: bool) -> None:
        if self._dropped:
            return
        self._on_progress(chunks, 0)
        if last:
            self._loading = self._tasks.start(self._load)

    async def _load(self) -> None:
        image = self._snapshot
        assert image is not None

        def progress(records: int) -> None:
            if self._dropped:
                raise SnapshotError("it is not wanted any more")
            self._on_progress(self._chunks, records)

        try:
            self.loaded = image, *await load_snapshot(image, self._resources.worker, progress)
        except SnapshotError as error:
            self.failure = str(error)
        self._loading = None
        if self._dropped:
            self._remove()
        else:
            self._on_ready()

    def drop(self) -> None:
        """It is of no use: remove it, once nobody reads it any more."""
        self._dropped = True
        if self._loading is None:
            self._remove()

    def _remove(self) -> None:
        if self.loaded is not None:
            self._tasks.start(partial(drop_store, self.loaded[2]))
            self.loaded = None
        self._resources.worker.submit(self._discard)

    def _discard(self) -> None:
        """In the image thread."""
        if self._snapshot is not None:
            self._snapshot.close()
            self._resources.folder.remove(self.mark.folder)

    def close_file(self) -> None:
        """The node stops: close the file and leave the rest to the next start."""
        self._resources.worker.submit(lambda: None if self._snapshot is None else self._snapshot.close())


LOADED = failpoints.declare("install.loaded", "the new image is loaded; the directory is about to switch to it")
SWITCHED = failpoints.declare("install.switched", "the new image is the current one; the log does not follow it yet")
REPLACED = failpoints.declare("install.replaced", "the log follows the new image; the old one is about to be removed")

log = logging.getLogger("cluster.install")


class SnapshotInstaller:
    """installed: called with the image that took the place. behind: called with the leader's commit index when an
    install begins. kick: takes a turn soon.
    """

    def __init__(
        self,
        engine: RaftState,
        machine: Machine,
        outbox: Outbox,
        append_handler: AppendHandler,
        writer: SnapshotWriter,
        ground: SnapshotResources,
        end: Fatal,
        *,
        installed: Callable[[SnapshotMeta], None],
        behind: Callable[[int], None],
        kick: Callable[[], None],
    ) -> None:
        self._state = engine
        self._machine = machine
        self._outbox = outbox
        self._append_handler = append_handler
        self._writer = writer
        self._resources = ground
        self._on_installed = installed
        self._on_behind = behind
        self._schedule = kick
        self._incoming: IncomingSnapshot | None = None
        self._tasks = BackgroundTasks(end, "installing an image")

    # ------------------------------------------------------------------ steps 1 and 2

    def on_install(self, node_id: str, frame: InstallSnapshot, now: float) -> None:
        """The leader offers an image."""
        engine = self._state
        if not self._append_handler.accept_leader(node_id, frame.term, now):
            self._report_progress(node_id, frame.transfer, -1)
            return
        if frame.index <= engine.commit_index:
            self._append_handler.acknowledge(node_id, frame.round, engine.commit_index)
            return
        if has_entry(engine.wal, frame.index, frame.entry_term):
            self._append_handler.acknowledge(node_id, frame.round, frame.index)
            return
        if self._incoming is not None:
            if self._incoming.complete:
                return  # it has an image already and is about to take it; then the leader learns how far it is
            self._abandon(self._incoming, "another one is offered")
        try:
            meta = decode_meta(frame.meta)
        except SnapshotError as error:
            log.error("the image of entry %d from %s is not taken: %s", frame.index, node_id, error)
            self._report_progress(node_id, frame.transfer, -1)
            return
        owner = meta.owner
        if (owner.cluster_id, meta.index, meta.term) != (
            self._resources.owner.cluster_id,
            frame.index,
            frame.entry_term,
        ):
            raise InvariantViolation(f"{node_id} offers the image of another cluster or entry: {meta}")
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
            moved=lambda chunks, records: self._report_progress(node_id, frame.transfer, chunks, records),
            ready=self._schedule,
        )
        self._state.wal.set_mark(mark)
        self._on_behind(frame.commit_index)
        self._report_progress(node_id, frame.transfer, 0)  # leaves when the mark is durable; then the chunks come
        log.warning(
            "this node is too far behind for the log: it gets the image of entry %d from %s", mark.index, node_id
        )

    def on_chunk(self, node_id: str, frame: InstallChunk, now: float) -> None:
        """A part of the offered image. One of another transfer is late and dropped."""
        draft = self._incoming
        if not self._append_handler.accept_leader(node_id, frame.term, now) or draft is None:
            return
        if (draft.leader_id, draft.frame.term, draft.frame.transfer) == (node_id, frame.term, frame.transfer):
            draft.add(frame.number, frame.records, frame.last, now)

    def _report_progress(self, node_id: str, transfer: int, chunks: int, records: int = 0) -> None:
        self._outbox.put(node_id, InstallProgress(self._state.term, transfer, chunks, records))
        self._schedule()

    # ------------------------------------------------------------------ steps 3 and 4

    def install_if_ready(self) -> None:
        """Take a loaded image, or give up one that cannot be loaded.

        Called before the sync of a turn; what is changed here becomes durable with it.
        """
        draft = self._incoming
        if draft is not None and draft.failure is not None:
            self._report_progress(draft.leader_id, draft.frame.transfer, -1)
            self._abandon(draft, draft.failure)
            return
        if draft is None or draft.loaded is None:
            return
        engine, mark = self._state, draft.mark
        if engine.is_leader or mark.index <= engine.commit_index or has_entry(engine.wal, mark.index, mark.term):
            self._abandon(draft, "the log went further meanwhile")
        elif self._writer.pause():  # else when the image thread is done with the old image
            if self._append_handler.acknowledged_index >= mark.index:
                raise InvariantViolation(
                    f"entry {mark.index} of term {mark.term} is committed, but this node acknowledged another one there"
                )
            self._install(draft)

    def _install(self, draft: IncomingSnapshot) -> None:
        assert draft.loaded is not None
        engine, points, mark = self._state, self._resources.points, draft.mark
        image, meta, store = draft.loaded
        points.reach(LOADED)
        self._resources.folder.switch(image.name)
        points.reach(SWITCHED)
        align_log(engine.wal, mark)
        engine.wal.set_mark(None)
        engine.advance_to_snapshot(mark.index)
        self._incoming = None
        old_image, old_store = self._writer.snapshot, self._machine.restore(meta.values, store)
        self._writer.switch(image)
        self._resources.worker.submit(partial(self._remove_old, old_image))
        self._tasks.start(partial(drop_store, old_store))
        log.info("this node has the image of entry %d: %d records", meta.index, meta.records)
        self._on_installed(meta)
        if engine.leader_id is not None:
            # Rounds count within a term: one of an earlier term must never pass for an answer to a later one.
            same = (engine.leader_id, engine.term) == (draft.leader_id, draft.frame.term)
            self._append_handler.acknowledge(engine.leader_id, draft.frame.round if same else 0, mark.index)

    def _remove_old(self, image: Snapshot) -> None:
        """In the image thread."""
        self._resources.points.reach(REPLACED)
        image.close()
        self._resources.folder.remove(image.name)

    # ------------------------------------------------------------------ giving up

    def tick(self, now: float) -> None:
        draft = self._incoming
        if draft is not None and not draft.complete and now - draft.heard_at > self._resources.limits.stalled_s:
            self._abandon(draft, f"nothing came for {self._resources.limits.stalled_s:.0f} s")

    def on_disconnected(self, node_id: str) -> None:
        draft = self._incoming
        if draft is not None and not draft.complete and draft.leader_id == node_id:
            self._abandon(draft, f"the connection to {node_id} ended")

    def _abandon(self, draft: IncomingSnapshot, why: str) -> None:
        log.warning("the image of entry %d is not installed: %s", draft.mark.index, why)
        self._incoming = None
        self._writer.resume()
        self._state.wal.set_mark(None)
        draft.drop()
        self._schedule()

    def close(self) -> None:
        """The node stops; what was not finished is forgotten by the next start."""
        self._tasks.cancel()

    def close_file(self) -> None:
        """After `close`: close the file of an install that was under way."""
        if self._incoming is not None:
            self._incoming.close_file()
