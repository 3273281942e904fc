"""What begins and ends with a leadership of this node.

Everything that a leader keeps belongs to one leadership and is forgotten with it. What waits is not lost: operations
go back to who proposed them, readers are sent to the next leader.
"""

from collections.abc import Callable

from runstate_cluster.raft.clocks import LeaseClock, WallClock
from runstate_cluster.raft.leadership_transfer import LeadershipTransfer
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.read_index import LeaderReads
from runstate_cluster.raft.replication import Replication
from runstate_cluster.raft.state import RaftState
from runstate_cluster.replica.deadline_proposer import DeadlineProposer
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.interfaces import Clocks
from runstate_statemachine.machine import Machine
from runstate_statemachine.schema.log_entry import decode_entry

LEADERSHIP_STARTED = failpoints.declare(
    "leader.begun", "the first entry of a term is in the leader's log, unsynced and unsent"
)


class Leadership:
    """kick: takes a turn soon."""

    def __init__(
        self,
        engine: RaftState,
        machine: Machine,
        clocks: Clocks,
        lease_clock: LeaseClock,
        wall_clock: WallClock,
        replication: Replication,
        intake: ProposalQueue,
        leader_reads: LeaderReads,
        duties: DeadlineProposer,
        handover: LeadershipTransfer,
        points: failpoints.Failpoints,
        kick: Callable[[], None],
    ) -> None:
        self._state = engine
        self._machine = machine
        self._clocks = clocks
        self._lease_clock = lease_clock
        self._wall_clock = wall_clock
        self._replication = replication
        self._queue = intake
        self._leader_reads = leader_reads
        self._deadline_proposer = duties
        self._transfer = handover
        self._failpoints = points
        self._schedule = kick
        self._term = 0

    def begin(self, now: float) -> None:
        """This node leads; its no-op is in the log. Both clocks go on from the last entry of the log."""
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
        """This node leads no more; its term may have risen already."""
        self._queue.stop_leading(self._term)
        self._leader_reads.stop()
        self._replication.stop_leading()
        self._deadline_proposer.reset()
        self._transfer.stop()
        self._lease_clock.stop_leading(self._clocks.monotonic())
        self._wall_clock.stop_leading()
        self._schedule()
