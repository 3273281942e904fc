"""Connect snapshot writing, log compaction, transfers, installation and the state hash check to the Raft loop.

The loop calls the coordinator at fixed points of each iteration. These calls are fast: slow work runs in the snapshot
thread or in small steps.
"""

import asyncio
from collections.abc import Callable

from runstate_cluster.raft import messages
from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.follower import AppendHandler
from runstate_cluster.raft.messages import Handler
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.replication import Replication
from runstate_cluster.snapshotting.hash_check import HashCheck
from runstate_cluster.snapshotting.installer import SnapshotInstaller
from runstate_cluster.snapshotting.log_compaction import LogCompactor
from runstate_cluster.snapshotting.sender import SnapshotSender
from runstate_cluster.snapshotting.writer import SnapshotWriter
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import SnapshotMeta


class SnapshotCoordinator:
    """Owns the snapshot components of one node.

    Args:
        snapshot: The current snapshot, from which the state machine was restored.
        on_installed: Called after a snapshot from the leader has replaced this node's state.
        on_offered: Called with the leader's commit index when an installation starts.
        send_and_exit: Sends a final message to the given nodes, then stops this node.
    """

    def __init__(
        self,
        context: RaftContext,
        replication: Replication,
        queue: ProposalQueue,
        append_handler: AppendHandler,
        resources: SnapshotResources,
        snapshot: Snapshot,
        *,
        on_installed: Callable[[SnapshotMeta], None],
        on_offered: Callable[[int], None],
        send_and_exit: Callable[[list[str], messages.HashMismatch, str], None],
    ) -> None:
        self._state = context.state
        self._clocks = context.clocks
        self._metrics = context.metrics
        self._worker = resources.worker
        self._schedule = context.schedule
        self._on_installed = on_installed
        self._ticked_at = context.clocks.monotonic()
        context.metrics.image_index = snapshot.index
        self.compactor = LogCompactor(
            context.state, resources.limits, snapshot.index, lambda: self.sender.needed_index()
        )
        self.writer = SnapshotWriter(
            context, snapshot, resources, frozen=self.compactor.on_frozen, written=self._on_written
        )
        self.sender = SnapshotSender(
            context, replication, lambda: self.writer.snapshot, resources, lambda: self.compactor.log_bytes
        )
        self.installer = SnapshotInstaller(
            context, append_handler, self.writer, resources, on_installed=self._finish_install, on_offered=on_offered
        )
        self.hash_check = HashCheck(context, queue, resources.condemn, send_and_exit, resources.limits.compare_every_s)
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []

    def handlers(self, see_term: Callable[[int, float], None]) -> dict[type[messages.Frame], Handler]:
        """Return the handler for each snapshot message. `see_term` is called with the term of every response."""
        state = self._state

        def on_progress(node_id: str, frame: messages.InstallProgress, now: float) -> None:
            see_term(frame.term, now)
            if state.is_leader and frame.term == state.term:
                self.sender.on_progress(node_id, frame, now)

        return {
            messages.InstallSnapshot: self.installer.on_install,
            messages.InstallChunk: self.installer.on_chunk,
            messages.InstallProgress: on_progress,
            messages.HashReport: lambda node_id, frame, now: self.hash_check.on_content(node_id, frame),
            messages.HashMismatch: lambda node_id, frame, now: self.hash_check.on_differs(node_id, frame),
        }

    # ------------------------------------------------------------------ called by the Raft loop

    def before_sync(self) -> None:
        """Install a received snapshot if it is ready. This iteration's sync makes the WAL change durable."""
        self.installer.install_if_ready()

    def on_applied(self, index: int, term: int, size: int, marked: bool) -> None:
        """Account for an applied entry of `size` bytes. `marked` is true for a hash check's checkpoint entry."""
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

    # ------------------------------------------------------------------ completed snapshots

    async def wait_for_index(self, index: int) -> Snapshot:
        """Wait until the snapshot includes the applied entry `index`, and return the snapshot."""
        if self._metrics.image_index < index:
            reached = asyncio.get_running_loop().create_future()
            self._waiters.append((index, reached))
            await reached
        return self.writer.snapshot

    def _wake_waiters(self, index: int) -> None:
        for wanted_index, reached in self._waiters:
            if wanted_index <= index and not reached.done():
                reached.set_result(None)
        self._waiters = [waiter for waiter in self._waiters if not waiter[1].done()]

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

    # ------------------------------------------------------------------ disconnection, step-down and shutdown

    def on_disconnected(self, node_id: str) -> None:
        self.sender.on_disconnected(node_id)
        self.installer.on_disconnected(node_id)

    def on_step_down(self) -> None:
        self.sender.stop()

    def close(self) -> None:
        """Cancel background work at shutdown."""
        self.installer.close()

    def finish(self) -> None:
        """After `close`, close the open files once the snapshot thread has run its queued jobs."""
        self.sender.stop()
        self.installer.close_file()
        self.writer.close()
