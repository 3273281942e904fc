"""Start and stop the leader-only components when this node gains or loses leadership.

Leader state is valid for one term and is discarded on step-down. Queued operations return to their proposers, and
pending reads are retried on the next leader.
"""

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.leadership_transfer import LeadershipTransfer
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.read_index import LeaderReads
from runstate_cluster.raft.replication import Replication
from runstate_cluster.replica.schedulers.deadline_proposer import DeadlineProposer
from runstate_cluster.runtime import failpoints
from runstate_statemachine.schema.log_entry import decode_entry

LEADERSHIP_STARTED = failpoints.declare(
    "leader.begun", "the leader has appended its no-op entry, but not synced or sent it"
)


class Leadership:
    """The transitions into and out of the leader role."""

    def __init__(
        self,
        context: RaftContext,
        replication: Replication,
        queue: ProposalQueue,
        leader_reads: LeaderReads,
        deadline_proposer: DeadlineProposer,
        transfer: LeadershipTransfer,
    ) -> None:
        self._state = context.state
        self._machine = context.machine
        self._clocks = context.clocks
        self._lease_clock = context.lease_clock
        self._wall_clock = context.wall_clock
        self._replication = replication
        self._queue = queue
        self._leader_reads = leader_reads
        self._deadline_proposer = deadline_proposer
        self._transfer = transfer
        self._failpoints = context.failpoints
        self._schedule = context.schedule
        self._term = 0

    def begin(self, now: float) -> None:
        """Start leading. The no-op entry is already appended. Both clocks continue from the last entry in the log."""
        self._failpoints.reach(LEADERSHIP_STARTED)
        lease_ms, wall_ms = self._machine.lease_now_ms, self._machine.wall_now_ms
        last = self._state.last_entry()
        if last is not None:
            entry = decode_entry(last)
            lease_ms, wall_ms = max(lease_ms, entry.lease_now_ms), max(wall_ms, entry.wall_now_ms)
        self._term = self._state.term
        self._lease_clock.start_leading(lease_ms, now)
        self._wall_clock.start_leading(wall_ms, self._clocks.wall_ms(), now)
        self._replication.start_leading()
        self._queue.start_leading()
        self._deadline_proposer.reset()
        self._schedule()

    def end(self) -> None:
        """Stop leading. The current term may already be higher than the one that this node led."""
        self._queue.stop_leading(self._term)
        self._leader_reads.stop()
        self._replication.stop_leading()
        self._deadline_proposer.reset()
        self._transfer.stop()
        self._lease_clock.stop_leading(self._clocks.monotonic())
        self._wall_clock.stop_leading()
        self._schedule()
