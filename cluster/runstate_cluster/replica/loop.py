"""The Raft loop: builds one node's components and runs them in a fixed order.

Message handlers only change in-memory state and queue responses in the outbox. One iteration then does the rest for all
input received so far:

1. Advance the commit index.
2. Batch proposals into entries, and send them to the followers.
3. Sync the WAL once.
4. Send the queued responses, and commit what the sync has made durable.
5. Apply committed entries and wake readers.
6. Notify the followers of the commit index.

Invariant: no message that claims durability is sent between a change and its sync. Any exception stops the node.
"""

import logging
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft import messages
from runstate_cluster.raft.clocks import LeaseClock, WallClock
from runstate_cluster.raft.context import RaftContext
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
from runstate_cluster.replica.disk_monitor import DiskMonitor, DiskThresholds
from runstate_cluster.replica.dispatch import Dispatcher
from runstate_cluster.replica.divergence_check import DivergenceCheck
from runstate_cluster.replica.exhaustion import ExhaustionGuard
from runstate_cluster.replica.final_message import FinalMessage
from runstate_cluster.replica.inbox import Inbox
from runstate_cluster.replica.keep_alive import KeepAlive
from runstate_cluster.replica.leadership import Leadership
from runstate_cluster.replica.members.member_changes import MemberChanges
from runstate_cluster.replica.members.member_progress import MemberProgress
from runstate_cluster.replica.members.peer_set import PeerSet
from runstate_cluster.replica.schedulers.deadline_proposer import DeadlineProposer
from runstate_cluster.replica.schedulers.level_raiser import LevelRaiser
from runstate_cluster.replica.schedulers.memory_ceiling import MemoryCeilingProposer
from runstate_cluster.replica.sync_policy import SyncPolicy
from runstate_cluster.replica.ticker import Ticker
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.fatal import Fatal
from runstate_cluster.runtime.interfaces import Clocks, DiskPort, MemoryPort, SyncPort, TransportPort, WalPort
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.snapshotting.coordinator import SnapshotCoordinator
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import SnapshotMeta
from runstate_cluster.wal.archive import Archive
from runstate_statemachine.machine import ApplyResult, Machine

ITERATION = failpoints.declare("loop.turn", "an iteration of the Raft loop is about to start")
COMMITTED = failpoints.declare("leader.committed", "the leader has committed an entry but not announced it")

SLOW_ITERATION_S = 0.1

log = logging.getLogger("cluster.core")


@dataclass(frozen=True, kw_only=True)
class Dependencies:
    """Everything that the Raft loop needs from outside.

    Attributes:
        snapshot: The snapshot from which `machine` was loaded.
        incarnation: The random ID of the data directory.
        joined_index: The index of the member list by which the data directory joined the cluster, or 0.
        session: The random ID of this process.
        rng: The source of timeouts and nonces.
        entropy: Returns 16 random bytes for a log entry.
        fatal: Stops the node.
        subscribers: Called after each applied entry.
        snapshot_subscribers: Called with the index when a snapshot from the leader replaces the state.
        archive: If given, receives a copy of every applied command.
        on_removed: Called once when this node has been removed from the cluster.
    """

    config: NodeConfig
    machine: Machine
    metrics: Metrics
    wal: WalPort
    syncer: SyncPort
    disk: DiskPort
    memory: MemoryPort
    transport: TransportPort
    snapshot_resources: SnapshotResources
    snapshot: Snapshot
    incarnation: int
    joined_index: int
    session: int
    clocks: Clocks
    rng: random.Random
    entropy: Callable[[], bytes]
    fatal: Fatal
    subscribers: Sequence[Callable[[int, ApplyResult], None]]
    snapshot_subscribers: Sequence[Callable[[int], None]]
    archive: Archive | None
    on_removed: Callable[[], None]


class RaftLoop:
    """Owns a node's Raft components, and runs its iterations and ticks.

    The `_build_*` methods run in dependency order. A component that calls one built after it gets a lambda, which
    looks that component up when it is called.
    """

    def __init__(self, deps: Dependencies) -> None:
        self._machine = deps.machine
        self._metrics = deps.metrics
        self._clocks = deps.clocks
        self._failpoints = deps.snapshot_resources.points
        self._snapshot_subscribers = deps.snapshot_subscribers
        self._heartbeat_s = deps.config.heartbeat_ms / 1000
        self._joined_at_index: int | None = None  # the leader's commit index when this node first heard from it
        self._build_scheduling(deps)
        context = self._build_context(deps)
        self._build_replication(context)
        self._build_applier(context, deps)
        self._build_members(context, deps)
        self._build_roles(context)
        self._build_membership(context, deps)
        self._build_snapshots(context, deps)
        self._connect_transport(context)

    # ------------------------------------------------------------------ construction

    def _build_scheduling(self, deps: Dependencies) -> None:
        """Build what decides when input is handled, when an iteration runs and how the WAL is synced."""
        self._ticker: Ticker = Ticker(
            deps.clocks,
            deps.fatal,
            self._iterate,
            self._tick,
            self._next_tick_at,
            deferred_at=lambda: self.replication.commit_notice_at,
            busy=lambda: self.sync_policy.in_progress,
        )
        self.schedule: Callable[[], None] = self._ticker.schedule
        self._inbox = Inbox(
            deps.clocks,
            deps.metrics,
            deps.fatal,
            self._failpoints,
            on_input=self._ticker.on_input,
            connected=lambda node_id: self._dispatcher.on_connected(node_id),
            disconnected=lambda node_id: self._dispatcher.on_disconnected(node_id),
        )
        self.sync_policy: SyncPolicy = SyncPolicy(deps.wal, deps.syncer, deps.metrics, self._inbox, self._resume)

    def _build_context(self, deps: Dependencies) -> RaftContext:
        """Build what the remaining components share."""
        min_timeout_s, max_timeout_s = (timeout_ms / 1000 for timeout_ms in deps.config.election_timeout_ms)
        self.quorum = Quorum(deps.machine.members, deps.config.id, deps.incarnation, deps.machine.leaving)
        self.state = RaftState(
            self.quorum, list(deps.config.peers), deps.wal, deps.transport, self._inbox, deps.snapshot.index
        )
        self.outbox = Outbox(self.state)
        self.lease_clock = LeaseClock(max_timeout_s)
        self.wall_clock = WallClock(self.quorum)
        return RaftContext(
            state=self.state,
            quorum=self.quorum,
            outbox=self.outbox,
            machine=deps.machine,
            transport=deps.transport,
            clocks=deps.clocks,
            lease_clock=self.lease_clock,
            wall_clock=self.wall_clock,
            metrics=deps.metrics,
            failpoints=self._failpoints,
            session=deps.session,
            rng=deps.rng,
            entropy=deps.entropy,
            heartbeat_s=self._heartbeat_s,
            min_timeout_s=min_timeout_s,
            max_timeout_s=max_timeout_s,
            fatal=deps.fatal,
            schedule=self.schedule,
            is_active_leader=self.is_active_leader,
        )

    def _build_replication(self, context: RaftContext) -> None:
        """Build the paths of writes and linearizable reads."""
        self.replication: Replication = Replication(
            context,
            digest=lambda: self.divergence_check.latest,
            cluster_report=lambda node_id, now: self.member_progress.report_for(node_id, now),
            on_snapshot_needed=lambda node_id, now: self.snapshots.sender.begin(node_id, now),
        )
        self.keep_alive = KeepAlive(context, self.replication, self.sync_policy)
        self.proposer: Proposer = Proposer(context, local_queue=lambda: self.proposal_queue)
        self.proposal_queue: ProposalQueue = ProposalQueue(
            context, return_unappended=self.proposer.on_returned, await_applied=self.replication.await_applied
        )
        self.leader_reads = LeaderReads(context, self.replication)
        self.reads = ReadQueue(context, self.leader_reads)

    def _build_applier(self, context: RaftContext, deps: Dependencies) -> None:
        """Build what drives the state machine, and what stops the node if its results differ from the leader's."""
        self._final_message = FinalMessage(context, self.sync_policy, self.close)
        self.divergence_check: DivergenceCheck = DivergenceCheck(
            self.quorum, deps.metrics, deps.fatal, self._final_message.report_divergence
        )
        self.deadline_proposer = DeadlineProposer(context, self.proposal_queue)
        self.applier = Applier(
            context,
            self.proposer,
            self.deadline_proposer,
            self.divergence_check,
            deps.subscribers,
            deps.archive,
            on_applied=lambda index, term, size, checkpoint: self.snapshots.on_applied(index, term, size, checkpoint),
        )

    def _build_members(self, context: RaftContext, deps: Dependencies) -> None:
        """Build what tracks the members' disk space, memory and progress."""
        self.disk_monitor = DiskMonitor(
            context,
            deps.disk,
            DiskThresholds.from_config(deps.config),
            self.replication,
            deps.snapshot_resources.worker,
        )
        self.exhaustion = ExhaustionGuard(
            context, self.disk_monitor, deps.memory, self.replication, self.proposal_queue
        )
        self.memory_ceiling = MemoryCeilingProposer(deps.machine, self.proposal_queue, self.exhaustion.readings)
        self.member_progress: MemberProgress = MemberProgress(
            context, self.replication, self.disk_monitor, self.exhaustion
        )

    def _build_roles(self, context: RaftContext) -> None:
        """Build what changes this node's role: leadership transfer, elections and following a leader."""
        self.transfer = LeadershipTransfer(context, self.replication, self.proposal_queue)
        self.transfer_requests = TransferRequests(context, self.transfer)
        self.leadership = Leadership(
            context, self.replication, self.proposal_queue, self.leader_reads, self.deadline_proposer, self.transfer
        )
        self.election = Election(
            context,
            responded_since=self.replication.responded_since,
            on_elected=self.leadership.begin,
            on_deposed=self._on_deposed,
        )
        self.append_handler = AppendHandler(
            context,
            self.election,
            self._on_leader_message,
            free_bytes=lambda: self.disk_monitor.free_bytes,
            memory=lambda: self.exhaustion.memory,
        )

    def _build_membership(self, context: RaftContext, deps: Dependencies) -> None:
        """Build what changes the members on the leader, and what follows those changes on every node."""
        self.member_changes = MemberChanges(context, self.replication, self.proposal_queue, self.transfer)
        self.level_raiser = LevelRaiser(context, self.proposal_queue, deps.config.reported_feature_level)
        self.peer_set = PeerSet(context, self.replication, deps.config.peers, deps.joined_index, deps.on_removed)

    def _build_snapshots(self, context: RaftContext, deps: Dependencies) -> None:
        """Build the snapshot components, and continue the digest chain of the loaded snapshot."""
        self.snapshots: SnapshotCoordinator = SnapshotCoordinator(
            context,
            self.replication,
            self.proposal_queue,
            self.append_handler,
            deps.snapshot_resources,
            deps.snapshot,
            on_installed=self._on_installed,
            on_offered=self._on_snapshot_offered,
            send_and_exit=self._final_message.send_and_exit,
        )
        if deps.snapshot.meta is not None:
            self.divergence_check.on_restored(deps.machine.index, deps.machine.chain)

    def _connect_transport(self, context: RaftContext) -> None:
        """Route incoming messages to the components, and check outgoing ones against the durability barrier."""
        self._dispatcher: Dispatcher = Dispatcher(context, self)
        self._inbox.open(self._dispatcher.handlers())
        context.transport.before_send = lambda message: check_barrier(self.state, message)

    # ------------------------------------------------------------------ lifecycle

    def start(self) -> None:
        """Start the loop. Without a snapshot, apply the genesis entry first, so that the members are known."""
        self.applier.apply_genesis()
        self._ticker.start()

    def close(self) -> None:
        """Stop the loop and fail all waiting callers."""
        self._inbox.close()
        self.sync_policy.close()
        self._ticker.close()
        self.keep_alive.close()
        self.applier.close()
        self.snapshots.close()
        self.proposer.close()
        self.transfer_requests.close()
        self.reads.close()

    def is_ready(self) -> bool:
        """Return whether there is a leader and this node has applied what was committed when it joined."""
        if self.state.is_leader:
            return self.is_active_leader()
        state, at = self.state, self._joined_at_index
        return state.leader_id is not None and at is not None and state.applied_index >= at

    def is_active_leader(self) -> bool:
        """Return whether this node is the leader and has applied all entries of earlier terms."""
        return self.state.is_leader and self.state.applied_index >= self.state.no_op_index

    # ------------------------------------------------------------------ ticks

    def _next_tick_at(self, now: float) -> float:
        at = min(now + self._heartbeat_s, self.deadline_proposer.due_at())
        return at if self.state.is_leader else min(at, self.election.deadline)

    def _tick(self) -> None:
        now = self._clocks.monotonic()
        self.peer_set.tick(now)
        self.election.check_timeouts(self._ticker.drained_at)
        self.transfer.tick(now)
        self.transfer_requests.tick(now)
        self.proposer.tick(now)
        self.reads.tick(now)
        self.wall_clock.adjust(self._clocks.wall_ms(), now)
        self.snapshots.tick(now)
        self.disk_monitor.tick(now)
        self.exhaustion.tick(now)
        self._iterate()
        self.state.update_metrics(self._metrics)
        self._metrics.wall_clock_alarm = int(self.wall_clock.alarm)
        self.member_progress.update_metrics(self._metrics)
        self.proposer.update_metrics()

    # ------------------------------------------------------------------ one iteration

    def _iterate(self) -> None:
        self._failpoints.reach(ITERATION)
        now, state = self._clocks.monotonic(), self.state
        self.lease_clock.skip_stall(now)
        self.keep_alive.on_iteration(now)
        self._commit(now)
        self.exhaustion.step(now)
        self.proposer.step()
        self.reads.step(now)
        if state.is_leader:
            self.proposal_queue.append()
            self.deadline_proposer.step(now)
            if self.is_active_leader():
                self.level_raiser.step()
                self.member_changes.step(now)
                self.memory_ceiling.step(now)
            self.snapshots.hash_check.propose_if_due(now)
            self.replication.send(now, broadcast=self.leader_reads.start_round())
            self.transfer.step()
        self.snapshots.before_sync()
        if state.is_leader and self.sync_policy.start_background(self.proposer.held):
            self._apply()  # everything committed so far was synced in an earlier iteration
            self._record_duration(now)
        else:
            self.sync_policy.sync()
            self._finish_iteration(now)

    def _resume(self) -> None:
        """Finish the iteration after its background sync."""
        self._finish_iteration(self._clocks.monotonic())
        self._ticker.resume()

    def _finish_iteration(self, now: float) -> None:
        state = self.state
        self.outbox.flush()
        self._commit(now)
        self._apply()
        self.snapshots.after_apply(now)
        if state.is_leader:
            self.replication.notify_commit(now)
        self.outbox.flush()
        if self.election.after_sync(now):
            self.schedule()
        self._record_duration(now)

    def _apply(self) -> None:
        if self.applier.apply_slice():
            self.schedule()
        if self.leader_reads.respond_confirmed() and self.leader_reads.has_pending:
            self.schedule()  # reads that arrived during the round need a new one
        self.reads.wake_ready()
        self.state.check_order()

    def _record_duration(self, now: float) -> None:
        duration_s = self._clocks.monotonic() - now
        self._metrics.turn_seconds.observe(duration_s)
        if duration_s > SLOW_ITERATION_S:
            self._metrics.long_turns += 1
            log.warning("a Raft loop iteration took %.0f ms", duration_s * 1000)

    def _commit(self, now: float) -> None:
        if self.state.is_leader and self.replication.advance_commit():
            self._failpoints.reach(COMMITTED)
            self.replication.committed_at = now
            self.proposal_queue.on_commit(now)
            if not self.proposal_queue.is_idle:
                self.schedule()

    # ------------------------------------------------------------------ callbacks

    def _on_leader_message(self, leader_id: str, frame: messages.AppendEntries) -> None:
        if self._joined_at_index is None:
            self._joined_at_index = frame.commit_index
        self.member_progress.on_leader_message(frame)
        if frame.digest is not None:
            self.divergence_check.on_leader_digest(leader_id, *frame.digest)

    def _on_snapshot_offered(self, leader_commit_index: int) -> None:
        """Report not ready until this node has caught up with the leader that is sending a snapshot."""
        self._joined_at_index = leader_commit_index

    def _on_installed(self, meta: SnapshotMeta) -> None:
        """Notify the components that a snapshot from the leader has replaced the state."""
        self.divergence_check.on_restored(self._machine.index, self._machine.chain)
        self.proposer.on_snapshot_installed(meta.term)
        for subscriber in self._snapshot_subscribers:
            subscriber(meta.index)
        self.schedule()

    def _on_deposed(self) -> None:
        self.leadership.end()
        self.member_changes.reset()
        self.memory_ceiling.reset()
        self.level_raiser.reset()
        self.snapshots.on_step_down()
