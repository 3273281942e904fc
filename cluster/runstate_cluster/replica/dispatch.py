"""What arrives from the other nodes, and which part of this one it is for.

Handlers only change state in memory and leave answers in the outbox; the turn that follows does the rest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from runstate_cluster.raft import messages
from runstate_cluster.raft.messages import Handler
from runstate_cluster.runtime.fatal import Fatal
from runstate_cluster.runtime.interfaces import BootHistoryPort, Clocks
from runstate_cluster.transport.rollback_detection import REPLACE_DISK_ADVICE

if TYPE_CHECKING:
    from runstate_cluster.replica.loop import RaftLoop


class Dispatcher:
    """core: the parts to whom messages go. Made once they all are."""

    def __init__(self, core: RaftLoop, clocks: Clocks, lives: BootHistoryPort, end: Fatal) -> None:
        self._core = core
        self._clocks = clocks
        self._boot_history = lives
        self._fatal = end

    def handlers(self) -> dict[type[messages.Frame], Handler]:
        """One for every type of message."""
        core = self._core
        return {
            messages.AppendEntries: core.append_handler.on_append_entries,
            messages.AppendResponse: self._on_append_response,
            messages.PreVote: core.election.on_pre_vote,
            messages.PreVoteResponse: core.election.on_pre_vote_response,
            messages.RequestVote: core.election.on_request_vote,
            messages.Vote: core.election.on_vote,
            messages.TimeoutNow: core.election.on_transfer,
            messages.TransferRequest: core.transfer_requests.on_request,
            messages.TransferFailure: lambda node_id, frame, now: core.transfer_requests.on_failure(frame),
            messages.Propose: lambda node_id, frame, now: core.proposal_queue.on_propose(node_id, frame),
            messages.ProposalRejection: lambda node_id, frame, now: core.proposer.on_rejection(node_id, frame),
            messages.ReadIndex: lambda node_id, frame, now: core.reads.on_read_index(node_id, frame),
            messages.ReadIndexResponse: lambda node_id, frame, now: core.reads.on_response(frame),
            messages.Expulsion: lambda node_id, frame, now: self._on_expulsion(node_id, frame),
            messages.DivergenceReport: lambda node_id, frame, now: self._on_divergence(node_id, frame),
            **core.snapshots.handlers(core.election.observe_term),
        }

    def on_connected(self, node_id: str) -> None:
        core = self._core
        core.replication.on_connection_reset(node_id)
        core.snapshots.on_disconnected(node_id)
        core.proposer.on_connected(node_id)
        core.reads.on_connected()
        core.schedule()

    def on_disconnected(self, node_id: str) -> None:
        self._core.replication.on_connection_reset(node_id)
        self._core.snapshots.on_disconnected(node_id)

    def _on_append_response(self, node_id: str, frame: messages.AppendResponse, now: float) -> bool:
        """True for an acknowledgement that comes when all is committed and nobody waits for another one: every second
        one, if there are three nodes.
        """
        core = self._core
        core.wall_clock.record_sample(node_id, frame.wall_ms, now)
        if core.wall_clock.alarm:
            core.wall_clock.adjust(self._clocks.wall_ms(), now)
        core.election.observe_term(frame.term, now)
        # Guard: PySyncObj's acknowledgements have no term, so it would count one for an earlier leader's entry.
        if not core.state.is_leader or frame.term != core.state.term:
            return False
        in_step = core.replication.on_append_response(node_id, frame, now) and core.quorum.is_voter(
            node_id, frame.incarnation
        )
        done = core.state.commit_index == core.state.last_index
        return in_step and done and not core.leader_reads.has_pending and not core.proposal_queue.paused

    def _on_expulsion(self, node_id: str, frame: messages.Expulsion) -> None:
        engine = self._core.state
        if frame.term == engine.term and node_id == engine.leader_id:
            # For ever: a leader of a later term would not know what this disk has lost, and would count it.
            self._fatal(self._boot_history.on_rejected(node_id, f"{frame.reason}. {REPLACE_DISK_ADVICE}"))

    def _on_divergence(self, node_id: str, frame: messages.DivergenceReport) -> None:
        if self._core.state.is_leader:
            self._core.divergence_check.on_report(node_id, frame)
