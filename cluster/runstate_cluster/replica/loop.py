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
from runstate_cluster.raft.leadership_transfer import Handover, HandoverRequests
from runstate_cluster.raft.outbox import Outbox, barrier
from runstate_cluster.raft.proposal_queue import Intake
from runstate_cluster.raft.proposer import Proposer
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.read_index import LeaderReads, Reads
from runstate_cluster.raft.replication import Replication
from runstate_cluster.raft.state import Engine
from runstate_cluster.replica.applier import Applier
from runstate_cluster.replica.deadline_proposer import Duties
from runstate_cluster.replica.disk_monitor import DiskMarks, DiskSpace
from runstate_cluster.replica.dispatch import Arrivals
from runstate_cluster.replica.divergence_check import Digests
from runstate_cluster.replica.final_message import Farewell
from runstate_cluster.replica.inbox import Reception
from runstate_cluster.replica.leadership import Leadership
from runstate_cluster.replica.member_progress import Standings
from runstate_cluster.replica.member_promotion import Admission
from runstate_cluster.replica.sync_policy import Durability
from runstate_cluster.replica.ticker import Pulse
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.fatal import Fatal
from runstate_cluster.runtime.interfaces import Clocks, DiskPort, JournalPort, SyncPort, TransportPort
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.snapshotting.coordinator import Imaging
from runstate_cluster.storage.crash_recovery import ImageGround
from runstate_cluster.storage.snapshot import Image
from runstate_cluster.storage.snapshot_format import ImageMeta
from runstate_cluster.wal.archive import Archive
from runstate_statemachine.machine import Applied, Machine

TURN = failpoints.declare("loop.turn", "a turn is about to begin")
COMMITTED = failpoints.declare("leader.committed", "the leader has committed an entry and told nobody")

LONG_TURN_S = 0.1

log = logging.getLogger("cluster.core")


class Core:
    """session: random number of this process. syncs: make the journal durable.

    rng: for timeouts and nonces. entropy: 16 random bytes for an entry. end: ends the node. image: the one of which the
    machine was made. jumped: called with the index when a later image took the place of the state.
    """

    def __init__(
        self,
        config: NodeConfig,
        journal: JournalPort,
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
        subscribers: Sequence[Callable[[int, Applied], None]] = (),
        images: ImageGround,
        image: Image,
        jumped: Sequence[Callable[[int], None]] = (),
        archive: Archive | None = None,
    ) -> None:
        self._machine = machine
        self._metrics = metrics
        self._clocks = clocks
        self._points = images.points
        shortest_s, longest_s = (ms / 1000 for ms in config.election_timeout_ms)
        self._heartbeat_s = config.heartbeat_ms / 1000
        self._jumped = jumped
        self._joined_at_index: int | None = None  # what was committed when this node first heard a leader
        self._pulse = Pulse(
            clocks,
            end,
            self._turn,
            self._tick,
            self._rings_at,
            lambda: self.replication.news_at,
            lambda: self.durability.under_way,
        )
        self.kick = self._pulse.kick
        self._reception = Reception(
            clocks,
            metrics,
            end,
            images.points,
            got_input=self._pulse.got_input,
            connected=lambda node_id: self._arrivals.connected(node_id),
            disconnected=lambda node_id: self._arrivals.disconnected(node_id),
        )
        self.durability = Durability(journal, syncs, metrics, self._reception, self._go_on)
        self.quorum = Quorum(machine.members, config.id, incarnation)
        self.engine = engine = Engine(self.quorum, list(config.peers), journal, transport, self._reception, image.index)
        self.outbox = Outbox(engine)
        self._farewell = Farewell(engine, self.outbox, self.durability, self.close, end)
        self.lease_clock = LeaseClock(longest_s)
        self.wall_clock = WallClock(self.quorum)
        self.digests = Digests(self.quorum, metrics, end, self._farewell.tell_divergence)
        self.replication = Replication(engine, self.outbox, self.quorum, self._stamp, self._heartbeat_s, images.points)
        self.proposer = Proposer(engine, self.outbox, metrics, session=session, kick=self.kick)
        self.intake = self.proposer.intake = Intake(
            engine,
            self.outbox,
            clocks,
            self.lease_clock,
            self.wall_clock,
            metrics,
            session=session,
            entropy=entropy,
            give_back=self.proposer.on_given_back,
            await_applied=self.replication.await_applied,
        )
        self.leader_reads = LeaderReads(engine, self.replication, metrics)
        self.reads = Reads(engine, self.outbox, self.leader_reads, metrics, session=session)
        self.duties = Duties(machine, self.intake, self.lease_clock, self.wall_clock, metrics, self.leads, self._points)
        self.applier = Applier(
            engine,
            machine,
            self.proposer,
            self.duties,
            self.digests,
            clocks,
            metrics,
            subscribers,
            archive,
            images.points,
        )
        self.disk_space = DiskSpace(
            disk,
            DiskMarks.of(config),
            engine,
            self.quorum,
            self.replication,
            self.intake,
            images.worker,
            metrics,
            end,
            longest_s,
        )
        self.standings = Standings(engine, self.replication, self.disk_space, self.wall_clock, clocks)
        self.replication.tell = self.standings.tell
        self.admission = Admission(engine, machine, self.replication, self.intake)
        self.handover = Handover(engine, self.outbox, self.replication, self.intake, rng, longest_s)
        self.handover_requests = HandoverRequests(engine, self.outbox, self.handover)
        self.leadership = Leadership(
            engine,
            machine,
            clocks,
            self.lease_clock,
            self.wall_clock,
            self.replication,
            self.intake,
            self.leader_reads,
            self.duties,
            self.handover,
            images.points,
            self.kick,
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
            wall_is_off=lambda now: self.wall_clock.is_off(clocks.wall_ms(), now),
            answered_since=self.replication.answered_since,
            on_elected=self.leadership.begin,
            on_deposed=self._on_deposed,
            on_clock=self.wall_clock.sample,
        )
        self.append_handler = AppendHandler(
            engine,
            self.outbox,
            self.quorum,
            clocks,
            self.election,
            self.lease_clock,
            self.wall_clock,
            self._on_news,
            lambda: self.disk_space.free_bytes,
        )
        self.imaging = Imaging(
            engine,
            machine,
            self.outbox,
            self.quorum,
            self.replication,
            self.intake,
            self.append_handler,
            clocks,
            metrics,
            images,
            image,
            end,
            leads=self.leads,
            installed=self._on_installed,
            behind=self._on_behind,
            tell_and_end=self._farewell.tell_and_end,
            kick=self.kick,
        )
        self.applier.on_applied = self.imaging.on_applied
        if image.meta is not None:
            self.digests.on_restored(machine.index, machine.chain)
        self._arrivals = Arrivals(self, clocks, transport.lives, end)
        self._reception.open(self._arrivals.handlers())
        transport.before_send = lambda message: barrier(engine, message)

    # ------------------------------------------------------------------ life

    def start(self) -> None:
        """Begin to take turns. Without an image genesis is applied at once, so that this node knows the members."""
        self.applier.apply_first()
        self._pulse.start()

    def close(self) -> None:
        """Take no further turn; whoever waits is told."""
        self._reception.close()
        self.durability.close()
        self._pulse.close()
        self.applier.close()
        self.imaging.close()
        self.proposer.close()
        self.handover_requests.close()
        self.reads.close()

    def is_ready(self) -> bool:
        """Whether there is a leader and this node is as far as the others were when it joined."""
        if self.engine.is_leader:
            return self.leads()
        engine, at = self.engine, self._joined_at_index
        return engine.leader_id is not None and at is not None and engine.applied_index >= at

    def leads(self) -> bool:
        """Whether this node leads and its state has everything of the terms before."""
        return self.engine.is_leader and self.engine.applied_index >= self.engine.no_op_index

    # ------------------------------------------------------------------ time

    def _rings_at(self, now: float) -> float:
        at = min(now + self._heartbeat_s, self.duties.due_at())
        return at if self.engine.is_leader else min(at, self.election.deadline)

    def _tick(self) -> None:
        now = self._clocks.monotonic()
        self.election.judge(now)
        self.handover.tick(now)
        self.handover_requests.tick(now)
        self.proposer.tick(now)
        self.reads.tick(now)
        self.wall_clock.steer(self._clocks.wall_ms(), now)
        self.imaging.tick(now)
        self.disk_space.tick(now)
        self._turn()
        self.engine.gauge(self._metrics)
        self._metrics.wall_clock_alarm = int(self.wall_clock.alarm)
        self.standings.gauge(self._metrics)
        self.proposer.gauge()

    # ------------------------------------------------------------------ a turn

    def _turn(self) -> None:
        self._points.reach(TURN)
        now, engine = self._clocks.monotonic(), self.engine
        self.lease_clock.look(now)
        self._commit(now)
        self.proposer.turn()
        self.reads.turn(now)
        if engine.is_leader:
            self.intake.append()
            self.duties.turn(now)
            if self.leads():
                self.admission.turn()
            self.imaging.contents.turn(now)
            self.replication.send(now, everyone=self.leader_reads.wants_round())
            self.handover.turn()
        self.imaging.before_sync()
        if engine.is_leader and self.durability.begin(self.proposer.held):
            self._apply()  # what is committed by now is durable here since an earlier turn
            self._took(now)
        else:
            self.durability.sync()
            self._conclude(now)

    def _go_on(self) -> None:
        """What the turn wrote was flushed behind the loop."""
        self._conclude(self._clocks.monotonic())
        self._pulse.go_on()

    def _conclude(self, now: float) -> None:
        engine = self.engine
        self.outbox.flush()
        self._commit(now)
        self._apply()
        self.imaging.after_apply(now)
        if engine.is_leader:
            self.replication.tell_commit(now)
        self.outbox.flush()
        if self.election.conclude(now):
            self.kick()
        self._took(now)

    def _apply(self) -> None:
        if self.applier.apply_slice():
            self.kick()
        if self.leader_reads.settle() and self.leader_reads.asked:
            self.kick()  # those who came while the round was out need one of their own
        self.reads.settle()
        self.engine.check_order()

    def _took(self, now: float) -> None:
        took = self._clocks.monotonic() - now
        self._metrics.turn_seconds.observe(took)
        if took > LONG_TURN_S:
            self._metrics.long_turns += 1
            log.warning("a turn took %.0f ms", took * 1000)

    def _commit(self, now: float) -> None:
        if self.engine.is_leader and self.replication.advance_commit():
            self._points.reach(COMMITTED)
            self.replication.committed_at = now
            self.intake.committed(now)
            if not self.intake.is_idle:
                self.kick()

    # ------------------------------------------------------------------ what the leader says

    def _on_news(self, leader_id: str, frame: messages.AppendEntries) -> None:
        if self._joined_at_index is None:
            self._joined_at_index = frame.commit_index
        self.standings.hear(frame)
        if frame.digest is not None:
            self.digests.on_leader_digest(leader_id, *frame.digest)

    # ------------------------------------------------------------------ images

    def _on_behind(self, leader_commit_index: int) -> None:
        """An image is on its way: until this node has it, it is not ready."""
        self._joined_at_index = leader_commit_index

    def _on_installed(self, meta: ImageMeta) -> None:
        """The state is that of an image from the leader; entries were jumped over."""
        self.digests.on_restored(self._machine.index, self._machine.chain)
        self.proposer.on_jump(meta.term)
        for jumped in self._jumped:
            jumped(meta.index)
        self.kick()

    def _on_deposed(self) -> None:
        self.leadership.end()
        self.admission.stop()
        self.imaging.lead_no_more()

    def _stamp(self) -> tuple[int, int, tuple[int, bytes] | None]:
        now = self._clocks.monotonic()
        return self.lease_clock.stamp(now), self.wall_clock.stamp(now), self.digests.latest
