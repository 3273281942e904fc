"""Everything about images that happens on the loop, put together: written behind, trimmed after, sent, taken, compared.

The core calls it at the right places of a turn. What it does there takes no time; the rest is done in the image thread,
or in steps.
"""

import asyncio
from collections.abc import Callable

from runstate_cluster.raft import messages
from runstate_cluster.raft.follower import AppendHandler
from runstate_cluster.raft.messages import Handler
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.replication import Replication
from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime.fatal import Fatal
from runstate_cluster.runtime.interfaces import Clocks
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.snapshotting.hash_check import HashCheck
from runstate_cluster.snapshotting.installer import SnapshotInstaller
from runstate_cluster.snapshotting.log_compaction import LogCompactor
from runstate_cluster.snapshotting.sender import SnapshotSender
from runstate_cluster.snapshotting.writer import SnapshotWriter
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import SnapshotMeta
from runstate_statemachine.machine import Machine


class SnapshotCoordinator:
    """image: the current one, of which the machine was made. leads: whether this node leads, with everything applied.

    installed: called when an image from the leader took the place of this node's state. behind: called with the
    leader's commit index when such an image is on its way. tell_and_end: see `Contents`. kick: takes a turn soon.
    """

    def __init__(
        self,
        engine: RaftState,
        machine: Machine,
        outbox: Outbox,
        quorum: Quorum,
        replication: Replication,
        intake: ProposalQueue,
        append_handler: AppendHandler,
        clocks: Clocks,
        metrics: Metrics,
        ground: SnapshotResources,
        image: Snapshot,
        end: Fatal,
        *,
        leads: Callable[[], bool],
        installed: Callable[[SnapshotMeta], None],
        behind: Callable[[int], None],
        tell_and_end: Callable[[list[str], messages.HashMismatch, str], None],
        kick: Callable[[], None],
    ) -> None:
        limits, worker = ground.limits, ground.worker
        self._state = engine
        self._clocks = clocks
        self._metrics = metrics
        self._worker = worker
        self._schedule = kick
        self._on_installed = installed
        self._ticked_at = clocks.monotonic()
        metrics.image_index = image.index
        self.compactor = LogCompactor(engine, limits, image.index, lambda: self.sender.needed_index())
        self.writer = SnapshotWriter(
            engine,
            machine,
            image,
            worker,
            clocks,
            metrics,
            limits.every_s,
            frozen=self.compactor.on_frozen,
            written=self._on_written,
        )
        self.sender = SnapshotSender(
            engine,
            outbox,
            replication,
            lambda: self.writer.snapshot,
            worker,
            clocks,
            limits,
            ground.points,
            lambda: self.compactor.log_bytes,
            kick,
        )
        self.installer = SnapshotInstaller(
            engine,
            machine,
            outbox,
            append_handler,
            self.writer,
            ground,
            end,
            installed=self._finish_install,
            behind=behind,
            kick=kick,
        )
        self.hash_check = HashCheck(
            engine,
            outbox,
            quorum,
            intake,
            end,
            ground.condemn,
            leads,
            tell_and_end,
            limits.compare_every_s,
            clocks.monotonic(),
        )
        replication.on_snapshot_needed = self.sender.begin
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []

    def handlers(self, see_term: Callable[[int, float], None]) -> dict[type[messages.Frame], Handler]:
        """What takes which frames. see_term: told of the term of every answer."""
        engine = self._state

        def on_progress(node_id: str, frame: messages.InstallProgress, now: float) -> None:
            see_term(frame.term, now)
            if engine.is_leader and frame.term == engine.term:
                self.sender.on_progress(node_id, frame, now)

        return {
            messages.InstallSnapshot: self.installer.on_install,
            messages.InstallChunk: self.installer.on_chunk,
            messages.InstallProgress: on_progress,
            messages.HashReport: lambda node_id, frame, now: self.hash_check.on_content(node_id, frame),
            messages.HashMismatch: lambda node_id, frame, now: self.hash_check.on_differs(node_id, frame),
        }

    # ------------------------------------------------------------------ in a turn

    def before_sync(self) -> None:
        """Take an image that is ready; the log that follows it becomes durable with this turn."""
        self.installer.install_if_ready()

    def on_applied(self, index: int, term: int, size: int, marked: bool) -> None:
        """A command was applied. marked: it says "image here"."""
        self.compactor.log_bytes += size
        if marked:
            self.hash_check.on_checkpoint(self._clocks.monotonic())
            self.writer.checkpoint(index, term)

    def after_apply(self, now: float) -> None:
        self.writer.write_if_due(now)
        if self._state.is_leader:
            self.sender.end_completed()

    def tick(self, now: float) -> None:
        self._worker.check_hang(now - self._ticked_at)
        self._ticked_at = now
        self.sender.tick(now)
        self.installer.tick(now)
        self.hash_check.tick()

    # ------------------------------------------------------------------ what came of it

    async def wait_for_index(self, index: int) -> Snapshot:
        """The current image, once it has everything up to this entry, which was applied."""
        if self._metrics.image_index < index:
            reached = asyncio.get_running_loop().create_future()
            self._waiters.append((index, reached))
            await reached
        return self.writer.snapshot

    def _wake_waiters(self, index: int) -> None:
        for awaited, reached in self._waiters:
            if awaited <= index and not reached.done():
                reached.set_result(None)
        self._waiters = [one for one in self._waiters if not one[1].done()]

    def _on_written(self, meta: SnapshotMeta, marked: bool) -> None:
        self._wake_waiters(meta.index)
        self.compactor.on_durable(meta.index)
        if marked:
            self.hash_check.on_digest(meta.index, meta.content)
        self._schedule()

    def _finish_install(self, meta: SnapshotMeta) -> None:
        self._metrics.installs += 1
        self._metrics.image_index = meta.index
        self._wake_waiters(meta.index)
        self.compactor.on_installed(meta.index)
        self._on_installed(meta)

    # ------------------------------------------------------------------ others come and go

    def on_disconnected(self, node_id: str) -> None:
        self.sender.on_disconnected(node_id)
        self.installer.on_disconnected(node_id)

    def on_step_down(self) -> None:
        self.sender.stop()

    def close(self) -> None:
        """The node stops: nothing begins any more."""
        self.installer.close()

    def finish(self) -> None:
        """After `close`: let go of what is open, once the image thread has done what it was asked."""
        self.sender.stop()
        self.installer.close_file()
        self._worker.submit(self.writer.snapshot.close)
