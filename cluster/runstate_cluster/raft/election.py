"""Election timing: pre-vote, leader stickiness, check-quorum, and the target's side of a leadership transfer.

PySyncObj starts the candidacy, and grants and counts the votes (`syncobj/consensus.py`). See sections 5.2 and 5.4.1 and
figure 2 of the Raft paper, and sections 9.6 (pre-vote), 4.2.3 (stickiness) and 3.10 (transfer) of the thesis.

- When its election timeout expires, a node first runs a pre-vote. A pre-vote changes no state, so a node that returns
  from a partition cannot depose the leader.
- A follower that heard from a leader within the minimum timeout rejects votes, and so does a leader that still has a
  quorum. The exception is a request that carries a transfer nonce, because the leader asked for that election.
- A leader steps down if a quorum has not responded within the maximum timeout.
- Votes and pre-votes are counted as sets of voters. A node's vote for itself counts once it is durable.
- Only the candidate checks membership. The node that votes may have an older member list, and a majority whose members
  do not all know that they are voters could otherwise never elect a leader (thesis 4.1).
- A node campaigns only after it has applied all entries known to be committed, so that its member list is current.

Call `check_timeouts` only after all pending input has been read. Otherwise a stalled event loop would start elections.
"""

import logging
from collections.abc import Callable

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.messages import PreVote, PreVoteResponse, RequestVote, TimeoutNow, Vote

APPLY_RECHECK_S = 0.01  # delay before a node with unapplied committed entries tries to campaign again

log = logging.getLogger("cluster.election")


class Election:
    """Decides when this node campaigns, votes and steps down.

    Args:
        responded_since: Returns the voting followers that have responded to this leader since a given time.
        on_elected: Called when this node becomes the leader.
        on_deposed: Called when this node stops being the leader.
    """

    def __init__(
        self,
        context: RaftContext,
        *,
        responded_since: Callable[[float], set[str]],
        on_elected: Callable[[float], None],
        on_deposed: Callable[[], None],
    ) -> None:
        self._state = context.state
        self._outbox = context.outbox
        self._quorum = context.quorum
        self._clocks = context.clocks
        self._wall_clock = context.wall_clock
        self._rng = context.rng
        self._metrics = context.metrics
        self._min_timeout_s = context.min_timeout_s
        self._max_timeout_s = context.max_timeout_s
        self._responded_since = responded_since
        self._on_elected = on_elected
        self._on_deposed = on_deposed
        self._heard_at = float("-inf")  # last contact with the leader of the current term
        self._led_since = 0.0
        self._postponed = False
        self._pre_vote_nonce = 0  # 0 unless a pre-vote is running
        self._pre_votes: set[str] = set()  # voters that granted the running pre-vote
        self._transfers_seen: set[int] = set()
        self._transfer: TimeoutNow | None = None  # deferred until all committed entries are applied
        # A single-node cluster campaigns immediately.
        self.deadline = context.clocks.monotonic() + (self._timeout() if context.state.peer_ids else 0.0)

    def _timeout(self) -> float:
        return self._rng.uniform(self._min_timeout_s, self._max_timeout_s)

    # ------------------------------------------------------------------ timeouts

    def on_leader_contact(self, now: float) -> None:
        self._heard_at = now
        self._postponed = False
        self._pre_vote_nonce = 0
        self.deadline = now + self._timeout()

    def check_timeouts(self, now: float) -> None:
        """Run check-quorum on a leader. On any other node, start a pre-vote if the election timeout has expired."""
        if self._state.is_leader:
            self._check_quorum(now)
        elif now >= self.deadline:
            self.deadline = now + self._timeout()
            if not self._quorum.self_may_campaign:
                self._state.clear_leader()
                return
            if not self._is_membership_current():
                self.deadline = now + APPLY_RECHECK_S
                return
            self._state.clear_leader()
            # A node whose system clock is far from the cluster's time lets the others campaign first.
            if self._wall_clock.is_skewed(self._clocks.wall_ms(), now) and not self._postponed:
                self._postponed = True
                self.deadline += 2 * self._max_timeout_s
                log.warning("the system clock differs from the cluster's time; letting other nodes campaign first")
            else:
                self._start_pre_vote()

    def _is_membership_current(self) -> bool:
        """Return whether all entries known to be committed are applied.

        An outdated member list may name replaced disks, whose votes must not elect a leader.
        """
        return self._state.applied_index == self._state.commit_index

    def _check_quorum(self, now: float) -> None:
        if now - self._led_since < self._max_timeout_s:
            return
        if not self._quorum.is_majority(self._responded_since(now - self._max_timeout_s) | {self._state.node_id}):
            log.warning(
                "no response from a quorum for %.2f s: stepping down in term %d", self._max_timeout_s, self._state.term
            )
            self.step_down(now)

    def step_down(self, now: float) -> None:
        """End this node's leadership or candidacy without changing the term."""
        was_leader = self._state.is_leader
        self._state.step_down()
        self.deadline = now + self._timeout()
        if was_leader:
            self._on_deposed()

    def observe_term(self, term: int, now: float) -> None:
        """Become a follower in `term` if it is higher than the current term."""
        if term <= self._state.term:
            return
        was_leader = self._state.is_leader
        self._state.adopt_term(term)
        self._pre_vote_nonce = 0
        if was_leader:
            log.warning("a peer has the higher term %d: stepping down", term)
            self.deadline = now + self._timeout()
            self._on_deposed()

    def _is_sticky(self, now: float) -> bool:
        """Return whether this node knows of an active leader, which a candidate must not depose."""
        return self._state.is_leader or now - self._heard_at < self._min_timeout_s

    # ------------------------------------------------------------------ pre-vote

    def _start_pre_vote(self) -> None:
        self._pre_vote_nonce = self._rng.getrandbits(62) | 1
        self._pre_votes = {self._state.node_id}
        state = self._state
        frame = PreVote(
            state.term + 1, self._pre_vote_nonce, state.last_index, state.last_term, self._quorum.incarnation
        )
        for peer in state.peer_ids:
            self._outbox.send_now(peer, frame)
        if self._quorum.is_majority(self._pre_votes):
            self._campaign(transfer=0)

    def on_pre_vote(self, node_id: str, frame: PreVote, now: float) -> None:
        state = self._state
        granted = (
            frame.term > state.term
            and not self._is_sticky(now)
            and self._is_up_to_date(frame.last_term, frame.last_index)
        )
        self._outbox.send_now(node_id, PreVoteResponse(state.term, frame.nonce, granted, self._quorum.incarnation))

    def on_pre_vote_response(self, node_id: str, frame: PreVoteResponse, now: float) -> None:
        self.observe_term(frame.term, now)
        if not self._pre_vote_nonce or frame.nonce != self._pre_vote_nonce or not frame.granted:
            return
        if self._quorum.is_voter(node_id, frame.incarnation):
            self._pre_votes.add(node_id)
            if self._quorum.is_majority(self._pre_votes):
                self._campaign(transfer=0)

    def _is_up_to_date(self, last_term: int, last_index: int) -> bool:
        """Return whether a candidate's log is at least as up to date as this node's (paper, 5.4.1)."""
        return (last_term, last_index) >= (self._state.last_term, self._state.last_index)

    # ------------------------------------------------------------------ votes

    def _campaign(self, transfer: int) -> None:
        state = self._state
        state.consensus.start_election()
        self._pre_vote_nonce = 0
        self.deadline = self._clocks.monotonic() + self._timeout()
        self._metrics.elections += 1
        frame = RequestVote(state.term, state.last_index, state.last_term, self._quorum.incarnation, transfer)
        for peer in state.peer_ids:
            self._outbox.put(peer, frame)

    def on_request_vote(self, node_id: str, frame: RequestVote, now: float) -> None:
        state = self._state
        if frame.transfer or not self._is_sticky(now):
            self.observe_term(frame.term, now)
        granted = state.consensus.request_vote(node_id, frame)
        if granted:
            self.deadline = now + self._timeout()
        self._outbox.put(node_id, Vote(state.term, granted, self._quorum.incarnation, self._clocks.wall_ms()))

    def on_vote(self, node_id: str, frame: Vote, now: float) -> None:
        self._wall_clock.record_sample(node_id, frame.wall_ms, now)
        self.observe_term(frame.term, now)
        self._state.consensus.count_vote(node_id, frame)

    def after_sync(self, now: float) -> bool:
        """Become the leader if the election is won. Call after the WAL sync, which makes this node's own vote durable.

        Returns whether a deferred transfer has just started a campaign, which needs another iteration.
        """
        state = self._state
        campaigning = self._try_transfer()
        if state.consensus.has_won():
            state.become_leader()
            self._pre_vote_nonce = 0  # a late pre-vote response must not start another campaign
            self._led_since = now
            self._metrics.leaderships += 1
            log.info("became the leader in term %d at index %d", state.term, state.no_op_index)
            self._on_elected(now)
        return campaigning

    # ------------------------------------------------------------------ leadership transfer: the target

    def on_transfer(self, node_id: str, frame: TimeoutNow, now: float) -> None:
        state = self._state
        if frame.term != state.term or node_id != state.leader_id or frame.nonce in self._transfers_seen:
            return
        self._transfers_seen = {frame.nonce}
        self._transfer = frame
        self._try_transfer()

    def _try_transfer(self) -> bool:
        """Campaign as the leader requested, once all committed entries are applied. Returns whether it started."""
        frame, state = self._transfer, self._state
        if frame is None:
            return False
        if frame.term != state.term or not self._quorum.self_is_voter or state.last_index < frame.last_index:
            self._transfer = None
        elif self._is_membership_current():
            self._transfer = None
            log.info("leader %s is transferring leadership to this node", state.leader_id)
            self._campaign(transfer=frame.nonce)
            return True
        return False
