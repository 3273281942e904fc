"""Route peer messages and connection events to the components that handle them.

Handlers only change in-memory state and queue responses in the outbox. The next iteration syncs and sends.
"""

from typing import Protocol

from runstate_cluster.raft import messages
from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.election import Election
from runstate_cluster.raft.follower import AppendHandler
from runstate_cluster.raft.leadership_transfer import TransferRequests
from runstate_cluster.raft.messages import Handler
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.proposer import Proposer
from runstate_cluster.raft.read_index import LeaderReads, ReadQueue
from runstate_cluster.raft.replication import Replication
from runstate_cluster.replica.divergence_check import DivergenceCheck
from runstate_cluster.snapshotting.coordinator import SnapshotCoordinator
from runstate_cluster.transport.rollback_detection import REPLACE_DISK_ADVICE


class Components(Protocol):
    """The parts of `RaftLoop` that the dispatcher uses."""

    election: Election
    append_handler: AppendHandler
    replication: Replication
    proposer: Proposer
    proposal_queue: ProposalQueue
    reads: ReadQueue
    leader_reads: LeaderReads
    transfer_requests: TransferRequests
    divergence_check: DivergenceCheck
    snapshots: SnapshotCoordinator


class Dispatcher:
    """Builds the handler table, and handles the events that concern several components."""

    def __init__(self, context: RaftContext, parts: Components) -> None:
        self._parts = parts
        self._state = context.state
        self._quorum = context.quorum
        self._wall_clock = context.wall_clock
        self._schedule = context.schedule
        self._clocks = context.clocks
        self._boot_history = context.transport.boot_history
        self._fatal = context.fatal

    def handlers(self) -> dict[type[messages.Frame], Handler]:
        """Return the handler of every message type."""
        parts = self._parts
        return {
            messages.AppendEntries: parts.append_handler.on_append_entries,
            messages.AppendResponse: self._on_append_response,
            messages.PreVote: parts.election.on_pre_vote,
            messages.PreVoteResponse: parts.election.on_pre_vote_response,
            messages.RequestVote: parts.election.on_request_vote,
            messages.Vote: parts.election.on_vote,
            messages.TimeoutNow: parts.election.on_transfer,
            messages.TransferRequest: parts.transfer_requests.on_request,
            messages.TransferFailure: lambda node_id, frame, now: parts.transfer_requests.on_failure(frame),
            messages.Propose: lambda node_id, frame, now: parts.proposal_queue.on_propose(node_id, frame),
            messages.ProposalRejection: lambda node_id, frame, now: parts.proposer.on_rejection(node_id, frame),
            messages.ReadIndex: lambda node_id, frame, now: parts.reads.on_read_index(node_id, frame),
            messages.ReadIndexResponse: lambda node_id, frame, now: parts.reads.on_response(frame),
            messages.Expulsion: lambda node_id, frame, now: self._on_expulsion(node_id, frame),
            messages.DivergenceReport: lambda node_id, frame, now: self._on_divergence(node_id, frame),
            **parts.snapshots.handlers(parts.election.observe_term),
        }

    def on_connected(self, node_id: str) -> None:
        parts = self._parts
        parts.replication.on_connection_reset(node_id)
        parts.snapshots.on_disconnected(node_id)
        parts.proposer.on_connected(node_id)
        parts.reads.on_connected()
        self._schedule()

    def on_disconnected(self, node_id: str) -> None:
        self._parts.replication.on_connection_reset(node_id)
        self._parts.snapshots.on_disconnected(node_id)

    def _on_append_response(self, node_id: str, frame: messages.AppendResponse, now: float) -> bool:
        """Handle an acknowledgement or a rejection. Returns True if it needs no iteration.

        That is the case if everything is already committed and no read or transfer is waiting. With three nodes, it
        applies to the second acknowledgement of each entry.
        """
        parts = self._parts
        self._wall_clock.record_sample(node_id, frame.wall_ms, now)
        if self._wall_clock.alarm:
            self._wall_clock.adjust(self._clocks.wall_ms(), now)
        parts.election.observe_term(frame.term, now)
        # Guard: PySyncObj's acknowledgements have no term, so it would count one for an earlier leader's entry.
        if not self._state.is_leader or frame.term != self._state.term:
            return False
        caught_up = parts.replication.on_append_response(node_id, frame, now)
        is_voter = self._quorum.is_voter(node_id, frame.incarnation)
        all_committed = self._state.commit_index == self._state.last_index
        return (
            caught_up
            and is_voter
            and all_committed
            and not parts.leader_reads.has_pending
            and not parts.proposal_queue.paused
        )

    def _on_expulsion(self, node_id: str, frame: messages.Expulsion) -> None:
        if frame.term == self._state.term and node_id == self._state.leader_id:
            # Record this on disk: a later leader would not know about the lost entries, and would count this node.
            self._fatal(self._boot_history.on_rejected(node_id, f"{frame.reason}; {REPLACE_DISK_ADVICE}"))

    def _on_divergence(self, node_id: str, frame: messages.DivergenceReport) -> None:
        if self._state.is_leader:
            self._parts.divergence_check.on_report(node_id, frame)
