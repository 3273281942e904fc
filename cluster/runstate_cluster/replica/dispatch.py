"""What arrives from the other nodes, and which part of this one it is for.

Handlers only change state in memory and leave answers in the outbox; the turn that follows does the rest.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from runstate_cluster.raft import messages
from runstate_cluster.raft.messages import Handler
from runstate_cluster.runtime.fatal import Fatal
from runstate_cluster.runtime.interfaces import Clocks, LivesPort
from runstate_cluster.transport.rollback_detection import START_EMPTY

if TYPE_CHECKING:
    from runstate_cluster.replica.loop import Core


class Arrivals:
    """core: the parts to whom messages go. Made once they all are."""

    def __init__(self, core: Core, clocks: Clocks, lives: LivesPort, end: Fatal) -> None:
        self._core = core
        self._clocks = clocks
        self._lives = lives
        self._end = end

    def handlers(self) -> dict[type[messages.Frame], Handler]:
        """One for every type of message."""
        core = self._core
        return {
            messages.AppendEntries: core.append_handler.on_append_entries,
            messages.Appended: self._on_appended,
            messages.PreVote: core.election.on_pre_vote,
            messages.PreVoteAnswer: core.election.on_pre_vote_answer,
            messages.RequestVote: core.election.on_request_vote,
            messages.Vote: core.election.on_vote,
            messages.Transfer: core.election.on_transfer,
            messages.HandOver: core.handover_requests.on_hand_over,
            messages.NotHandedOver: lambda node_id, frame, now: core.handover_requests.on_not_handed_over(frame),
            messages.Propose: lambda node_id, frame, now: core.intake.on_propose(node_id, frame),
            messages.Refused: lambda node_id, frame, now: core.proposer.on_refused(node_id, frame),
            messages.ReadIndex: lambda node_id, frame, now: core.reads.on_read_index(node_id, frame),
            messages.ReadAnswer: lambda node_id, frame, now: core.reads.on_read_answer(frame),
            messages.Expelled: lambda node_id, frame, now: self._on_expelled(node_id, frame),
            messages.Diverged: lambda node_id, frame, now: self._on_diverged(node_id, frame),
            **core.imaging.handlers(core.election.see_term),
        }

    def connected(self, node_id: str) -> None:
        core = self._core
        core.replication.lost_connection(node_id)
        core.imaging.lost_connection(node_id)
        core.proposer.on_connected(node_id)
        core.reads.on_connected()
        core.kick()

    def disconnected(self, node_id: str) -> None:
        self._core.replication.lost_connection(node_id)
        self._core.imaging.lost_connection(node_id)

    def _on_appended(self, node_id: str, frame: messages.Appended, now: float) -> bool:
        """True for an acknowledgement that comes when all is committed and nobody waits for another one: every second
        one, if there are three nodes.
        """
        core = self._core
        core.wall_clock.sample(node_id, frame.wall_ms, now)
        if core.wall_clock.alarm:
            core.wall_clock.steer(self._clocks.wall_ms(), now)
        core.election.see_term(frame.term, now)
        # Guard: PySyncObj's acknowledgements have no term, so it would count one for an earlier leader's entry.
        if not core.engine.is_leader or frame.term != core.engine.term:
            return False
        in_step = core.replication.on_appended(node_id, frame, now) and core.quorum.lists(node_id, frame.incarnation)
        done = core.engine.commit_index == core.engine.last_index
        return in_step and done and not core.leader_reads.asked and not core.intake.paused

    def _on_expelled(self, node_id: str, frame: messages.Expelled) -> None:
        engine = self._core.engine
        if frame.term == engine.term and node_id == engine.leader_id:
            # For ever: a leader of a later term would not know what this disk has lost, and would count it.
            self._end(self._lives.refused_by(node_id, f"{frame.reason}. {START_EMPTY}"))

    def _on_diverged(self, node_id: str, frame: messages.Diverged) -> None:
        if self._core.engine.is_leader:
            self._core.digests.on_diverged(node_id, frame)
