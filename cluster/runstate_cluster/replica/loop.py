"""One node's Raft core put together: what a turn does, and in which order.

Received frames only change state in memory and leave their answers in the outbox. A turn then does the rest once for
all of them: commit, gather proposals, send entries, one journal sync, answers, apply, news of the commit.

Invariant: nothing that promises durability leaves between a change and its sync. Any exception ends the node.
"""

import logging
import random
from collections.abc import Callable, Sequence

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft import messages
from runstate_cluster.raft.clocks import LeaseClock, WallClock
from runstate_cluster.raft.election import Election
from runstate_cluster.raft.follower import AppendHandler
from runstate_cluster.raft.leadership_transfer import LeadershipTransfer, TransferRequests
from runstate_cluster.raft.outbox import Outbox, check_barrier
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.proposer import Proposer
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.read_index import LeaderReads, ReadQueue
from runstate_cluster.raft.replication import Replication
from runstate_cluster.raft.state import RaftState
from runstate_cluster.replica.applier import Applier
from runstate_cluster.replica.deadline_proposer import DeadlineProposer
from runstate_cluster.replica.disk_monitor import DiskMonitor, DiskThresholds
from runstate_cluster.replica.dispatch import Dispatcher
from runstate_cluster.replica.divergence_check import DivergenceCheck
from runstate_cluster.replica.final_message import FinalMessage
from runstate_cluster.replica.inbox import Inbox
from runstate_cluster.replica.leadership import Leadership
from runstate_cluster.replica.member_progress import MemberProgress
from runstate_cluster.replica.member_promotion import MemberPromotion
from runstate_cluster.replica.sync_policy import SyncPolicy
from runstate_cluster.replica.ticker import Ticker
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.fatal import Fatal
from runstate_cluster.runtime.interfaces import Clocks, DiskPort, SyncPort, TransportPort, WalPort
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.snapshotting.coordinator import SnapshotCoordinator
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import SnapshotMeta
from runstate_cluster.wal.archive import Archive
from runstate_statemachine.machine import ApplyResult, Machine

ITERATION = failpoints.declare("loop.turn", "a turn is about to begin")
COMMITTED = failpoints.declare("leader.committed", "the leader has committed an entry and told nobody")

SLOW_ITERATION_S = 0.1

log = logging.getLogger("cluster.core")


class RaftLoop:
    """session: random number of this process. syncs: make the journal durable.

    rng: for timeouts and nonces. entropy: 16 random bytes for an entry. end: ends the node. image: the one of which the
    machine was made. jumped: called with the index when a later image took the place of the state.
    """

    def __init__(
        self,
        config: NodeConfig,
        journal: WalPort,
        transport: TransportPort,
        machine: Machine,
        metrics: Metrics,
        *,
        disk: DiskPort,
        incarnation: int,
        session: int,
        syncs: SyncPort,
        clocks: Clocks,
        rng: random.Random,
        entropy: Callable[[], bytes],
        end: Fatal,
        subscribers: Sequence[Callable[[int, ApplyResult], None]] = (),
        images: SnapshotResources,
        image: Snapshot,
        jumped: Sequence[Callable[[int], None]] = (),
        archive: Archive | None = None,
    ) -> None:
        self._machine = machine
        self._metrics = metrics
        self._clocks = clocks
        self._failpoints = images.points
        shortest_s, longest_s = (ms / 1000 for ms in config.election_timeout_ms)
        self._heartbeat_s = config.heartbeat_ms / 1000
        self._snapshot_subscribers = jumped
        self._joined_at_index: int | None = None  # what was committed when this node first heard a leader
        self._ticker = Ticker(
            clocks,
            end,
            self._iterate,
            self._tick,
            self._next_tick_at,
            lambda: self.replication.commit_notice_at,
            lambda: self.sync_policy.in_progress,
        )
        self.schedule = self._ticker.schedule
        self._inbox = Inbox(
            clocks,
            metrics,
            end,
            images.points,
            got_input=self._ticker.on_input,
            connected=lambda node_id: self._dispatcher.on_connected(node_id),
            disconnected=lambda node_id: self._dispatcher.on_disconnected(node_id),
        )
        self.sync_policy = SyncPolicy(journal, syncs, metrics, self._inbox, self._resume)
        self.quorum = Quorum(machine.members, config.id, incarnation)
        self.state = engine = RaftState(self.quorum, list(config.peers), journal, transport, self._inbox, image.index)
        self.outbox = Outbox(engine)
        self._final_message = FinalMessage(engine, self.outbox, self.sync_policy, self.close, end)
        self.lease_clock = LeaseClock(longest_s)
        self.wall_clock = WallClock(self.quorum)
        self.divergence_check = DivergenceCheck(self.quorum, metrics, end, self._final_message.report_divergence)
        self.replication = Replication(engine, self.outbox, self.quorum, self._stamp, self._heartbeat_s, images.points)
        self.proposer = Proposer(engine, self.outbox, metrics, session=session, kick=self.schedule)
        self.proposal_queue = self.proposer.queue = ProposalQueue(
            engine,
            self.outbox,
            clocks,
            self.lease_clock,
            self.wall_clock,
            metrics,
            session=session,
            entropy=entropy,
            give_back=self.proposer.on_returned,
            await_applied=self.replication.await_applied,
        )
        self.leader_reads = LeaderReads(engine, self.replication, metrics)
        self.reads = ReadQueue(engine, self.outbox, self.leader_reads, metrics, session=session)
        self.deadline_proposer = DeadlineProposer(
            machine,
            self.proposal_queue,
            self.lease_clock,
            self.wall_clock,
            metrics,
            self.is_active_leader,
            self._failpoints,
        )
        self.applier = Applier(
            engine,
            machine,
            self.proposer,
            self.deadline_proposer,
            self.divergence_check,
            clocks,
            metrics,
            subscribers,
            archive,
            images.points,
        )
        self.disk_monitor = DiskMonitor(
            disk,
            DiskThresholds.from_config(config),
            engine,
            self.quorum,
            self.replication,
            self.proposal_queue,
            images.worker,
            metrics,
            end,
            longest_s,
        )
        self.member_progress = MemberProgress(engine, self.replication, self.disk_monitor, self.wall_clock, clocks)
        self.replication.cluster_report = self.member_progress.report_for
        self.member_promotion = MemberPromotion(engine, machine, self.replication, self.proposal_queue)
        self.transfer = LeadershipTransfer(engine, self.outbox, self.replication, self.proposal_queue, rng, longest_s)
        self.transfer_requests = TransferRequests(engine, self.outbox, self.transfer)
        self.leadership = Leadership(
            engine,
            machine,
            clocks,
            self.lease_clock,
            self.wall_clock,
            self.replication,
            self.proposal_queue,
            self.leader_reads,
            self.deadline_proposer,
            self.transfer,
            images.points,
            self.schedule,
        )
        self.election = Election(
            engine,
            self.outbox,
            self.quorum,
            clocks,
            rng,
            metrics,
            shortest_s=shortest_s,
            longest_s=longest_s,
            wall_is_off=lambda now: self.wall_clock.is_skewed(clocks.wall_ms(), now),
            answered_since=self.replication.responded_since,
            on_elected=self.leadership.begin,
            on_deposed=self._on_deposed,
            on_clock=self.wall_clock.record_sample,
        )
        self.append_handler = AppendHandler(
            engine,
            self.outbox,
            self.quorum,
            clocks,
            self.election,
            self.lease_clock,
            self.wall_clock,
            self._on_leader_message,
            lambda: self.disk_monitor.free_bytes,
        )
        self.snapshots = SnapshotCoordinator(
            engine,
            machine,
            self.outbox,
            self.quorum,
            self.replication,
            self.proposal_queue,
            self.append_handler,
            clocks,
            metrics,
            images,
            image,
            end,
            leads=self.is_active_leader,
            installed=self._on_installed,
            behind=self._on_snapshot_offered,
            tell_and_end=self._final_message.send_and_exit,
            kick=self.schedule,
        )
        self.applier.on_applied = self.snapshots.on_applied
        if image.meta is not None:
            self.divergence_check.on_restored(machine.index, machine.chain)
        self._dispatcher = Dispatcher(self, clocks, transport.boot_history, end)
        self._inbox.open(self._dispatcher.handlers())
        transport.before_send = lambda message: check_barrier(engine, message)

    # ------------------------------------------------------------------ life

    def start(self) -> None:
        """Begin to take turns. Without an image genesis is applied at once, so that this node knows the members."""
        self.applier.apply_genesis()
        self._ticker.start()

    def close(self) -> None:
        """Take no further turn; whoever waits is told."""
        self._inbox.close()
        self.sync_policy.close()
        self._ticker.close()
        self.applier.close()
        self.snapshots.close()
        self.proposer.close()
        self.transfer_requests.close()
        self.reads.close()

    def is_ready(self) -> bool:
        """Whether there is a leader and this node is as far as the others were when it joined."""
        if self.state.is_leader:
            return self.is_active_leader()
        engine, at = self.state, self._joined_at_index
        return engine.leader_id is not None and at is not None and engine.applied_index >= at

    def is_active_leader(self) -> bool:
        """Whether this node leads and its state has everything of the terms before."""
        return self.state.is_leader and self.state.applied_index >= self.state.no_op_index

    # ------------------------------------------------------------------ time

    def _next_tick_at(self, now: float) -> float:
        at = min(now + self._heartbeat_s, self.deadline_proposer.due_at())
        return at if self.state.is_leader else min(at, self.election.deadline)

    def _tick(self) -> None:
        now = self._clocks.monotonic()
        self.election.check_timeouts(now)
        self.transfer.tick(now)
        self.transfer_requests.tick(now)
        self.proposer.tick(now)
        self.reads.tick(now)
        self.wall_clock.adjust(self._clocks.wall_ms(), now)
        self.snapshots.tick(now)
        self.disk_monitor.tick(now)
        self._iterate()
        self.state.update_metrics(self._metrics)
        self._metrics.wall_clock_alarm = int(self.wall_clock.alarm)
        self.member_progress.update_metrics(self._metrics)
        self.proposer.update_metrics()

    # ------------------------------------------------------------------ a turn

    def _iterate(self) -> None:
        self._failpoints.reach(ITERATION)
        now, engine = self._clocks.monotonic(), self.state
        self.lease_clock.skip_stall(now)
        self._commit(now)
        self.proposer.step()
        self.reads.step(now)
        if engine.is_leader:
            self.proposal_queue.append()
            self.deadline_proposer.step(now)
            if self.is_active_leader():
                self.member_promotion.step()
            self.snapshots.hash_check.propose_if_due(now)
            self.replication.send(now, everyone=self.leader_reads.start_round())
            self.transfer.step()
        self.snapshots.before_sync()
        if engine.is_leader and self.sync_policy.start_background(self.proposer.held):
            self._apply()  # what is committed by now is durable here since an earlier turn
            self._record_duration(now)
        else:
            self.sync_policy.sync()
            self._finish_iteration(now)

    def _resume(self) -> None:
        """What the turn wrote was flushed behind the loop."""
        self._finish_iteration(self._clocks.monotonic())
        self._ticker.resume()

    def _finish_iteration(self, now: float) -> None:
        engine = self.state
        self.outbox.flush()
        self._commit(now)
        self._apply()
        self.snapshots.after_apply(now)
        if engine.is_leader:
            self.replication.notify_commit(now)
        self.outbox.flush()
        if self.election.after_sync(now):
            self.schedule()
        self._record_duration(now)

    def _apply(self) -> None:
        if self.applier.apply_slice():
            self.schedule()
        if self.leader_reads.respond_confirmed() and self.leader_reads.has_pending:
            self.schedule()  # those who came while the round was out need one of their own
        self.reads.wake_ready()
        self.state.check_order()

    def _record_duration(self, now: float) -> None:
        took = self._clocks.monotonic() - now
        self._metrics.turn_seconds.observe(took)
        if took > SLOW_ITERATION_S:
            self._metrics.long_turns += 1
            log.warning("a turn took %.0f ms", took * 1000)

    def _commit(self, now: float) -> None:
        if self.state.is_leader and self.replication.advance_commit():
            self._failpoints.reach(COMMITTED)
            self.replication.committed_at = now
            self.proposal_queue.on_commit(now)
            if not self.proposal_queue.is_idle:
                self.schedule()

    # ------------------------------------------------------------------ what the leader says

    def _on_leader_message(self, leader_id: str, frame: messages.AppendEntries) -> None:
        if self._joined_at_index is None:
            self._joined_at_index = frame.commit_index
        self.member_progress.on_leader_message(frame)
        if frame.digest is not None:
            self.divergence_check.on_leader_digest(leader_id, *frame.digest)

    # ------------------------------------------------------------------ images

    def _on_snapshot_offered(self, leader_commit_index: int) -> None:
        """An image is on its way: until this node has it, it is not ready."""
        self._joined_at_index = leader_commit_index

    def _on_installed(self, meta: SnapshotMeta) -> None:
        """The state is that of an image from the leader; entries were jumped over."""
        self.divergence_check.on_restored(self._machine.index, self._machine.chain)
        self.proposer.on_snapshot_installed(meta.term)
        for jumped in self._snapshot_subscribers:
            jumped(meta.index)
        self.schedule()

    def _on_deposed(self) -> None:
        self.leadership.end()
        self.member_promotion.reset()
        self.snapshots.on_step_down()

    def _stamp(self) -> tuple[int, int, tuple[int, bytes] | None]:
        now = self._clocks.monotonic()
        return self.lease_clock.stamp(now), self.wall_clock.stamp(now), self.divergence_check.latest
