"""Election timing: pre-vote, stickiness, check-quorum, and the target's side of a leadership transfer.

PySyncObj starts the candidacy, and grants and counts the votes (`syncobj/consensus.py`).
Raft paper, sections 5.2 and 5.4.1, figure 2; pre-vote: thesis 9.6; stickiness: thesis 4.2.3; transfer: thesis 3.10.

- A node that heard nothing from a leader for its election timeout first asks whether others would vote for it. Asking
  and answering change no state, so a node that was cut off cannot unseat a leader when it returns.
- A follower that heard from a leader within the shortest timeout refuses, and so does a leader that a majority still
  answers. Only a request that carries a transfer's mark passes; the leader itself asked for that election.
- A leader that a majority has not answered for the longest timeout steps down.
- Votes and pre-votes are sets of listed nodes; a vote for oneself counts once it is durable. Whose vote counts is for
  the candidate to judge, by its list. The voter asks for no list: its own may be older, and a majority whose members
  do not all know yet that they are one could elect nobody (thesis 4.1).
- Nobody stands before it has applied what it knows to be committed, so that it counts by the list that this made.

`judge` must be called only when everything that has arrived was read, or a loop that stood still would start elections.
"""

import logging
import random
from collections.abc import Callable

from runstate_cluster.raft.messages import PreVote, PreVoteResponse, RequestVote, TimeoutNow, Vote
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime.interfaces import Clocks
from runstate_cluster.runtime.metrics import Metrics

APPLY_RECHECK_S = 0.01  # a node that has not applied what is committed looks again after so long

log = logging.getLogger("cluster.election")


class Election:
    """shortest_s, longest_s: bounds of the election timeout. wall_is_off: whether this node's wall clock is far from
    the cluster's; then it lets others stand first. answered_since: the listed followers that answered this leader since
    a moment. on_elected, on_deposed: called when a leadership of this node began or ended. on_clock: called with a
    peer's wall clock.
    """

    def __init__(
        self,
        engine: RaftState,
        outbox: Outbox,
        quorum: Quorum,
        clocks: Clocks,
        rng: random.Random,
        metrics: Metrics,
        *,
        shortest_s: float,
        longest_s: float,
        wall_is_off: Callable[[float], bool],
        answered_since: Callable[[float], set[str]],
        on_elected: Callable[[float], None],
        on_deposed: Callable[[], None],
        on_clock: Callable[[str, int, float], None],
    ) -> None:
        self._state = engine
        self._outbox = outbox
        self._quorum = quorum
        self._clocks = clocks
        self._rng = rng
        self._metrics = metrics
        self._min_timeout_s = shortest_s
        self._max_timeout_s = longest_s
        self._is_clock_skewed = wall_is_off
        self._responded_since = answered_since
        self._on_elected = on_elected
        self._on_deposed = on_deposed
        self._on_clock = on_clock
        self._heard_at = float("-inf")  # from a leader of the current term
        self._led_since = 0.0
        self._postponed = False
        self._pre_vote_nonce = 0  # nonce of the running pre-vote, 0 when none runs
        self._pre_votes: set[str] = set()  # of the running pre-vote
        self._transfers_seen: set[int] = set()
        self._transfer: TimeoutNow | None = None  # asked of this node, which has not applied everything yet
        # A node without peers has nobody to wait for.
        self.deadline = clocks.monotonic() + (self._timeout() if engine.peer_ids else 0.0)

    def _timeout(self) -> float:
        return self._rng.uniform(self._min_timeout_s, self._max_timeout_s)

    # ------------------------------------------------------------------ time

    def on_leader_contact(self, now: float) -> None:
        self._heard_at = now
        self._postponed = False
        self._pre_vote_nonce = 0
        self.deadline = now + self._timeout()

    def check_timeouts(self, now: float) -> None:
        """Look whether a timeout has passed."""
        if self._state.is_leader:
            self._check_quorum(now)
        elif now >= self.deadline:
            self.deadline = now + self._timeout()
            if not self._quorum.self_is_voter:
                self._state.clear_leader()
                return
            if not self._is_membership_current():
                self.deadline = now + APPLY_RECHECK_S
                return
            self._state.clear_leader()
            if self._is_clock_skewed(now) and not self._postponed:
                self._postponed = True
                self.deadline += 2 * self._max_timeout_s
                log.warning("this node's wall clock is far from the cluster's: it lets the others stand first")
            else:
                self._start_pre_vote()

    def _is_membership_current(self) -> bool:
        """Whether the list of members here is of all that is known to be committed: an older one may name disks that
        count no more, and their votes would elect somebody."""
        return self._state.applied_index == self._state.commit_index

    def _check_quorum(self, now: float) -> None:
        if now - self._led_since < self._max_timeout_s:
            return
        if not self._quorum.is_majority(self._responded_since(now - self._max_timeout_s) | {self._state.node_id}):
            log.warning(
                "no majority answered for %.2f s: stepping down in term %d", self._max_timeout_s, self._state.term
            )
            self.step_down(now)

    def step_down(self, now: float) -> None:
        """End this node's leadership or candidacy, in the same term."""
        led = self._state.is_leader
        self._state.step_down()
        self.deadline = now + self._timeout()
        if led:
            self._on_deposed()

    def observe_term(self, term: int, now: float) -> None:
        """Follow a higher term; nothing for any other."""
        if term <= self._state.term:
            return
        led = self._state.is_leader
        self._state.adopt_term(term)
        self._pre_vote_nonce = 0
        if led:
            log.warning("term %d was seen: stepping down", term)
            self.deadline = now + self._timeout()
            self._on_deposed()

    def _is_sticky(self, now: float) -> bool:
        """Whether there is a leader that must not be disturbed, as far as this node knows."""
        return self._state.is_leader or now - self._heard_at < self._min_timeout_s

    # ------------------------------------------------------------------ pre-vote

    def _start_pre_vote(self) -> None:
        self._pre_vote_nonce = self._rng.getrandbits(62) | 1
        self._pre_votes = {self._state.node_id}
        engine = self._state
        frame = PreVote(
            engine.term + 1, self._pre_vote_nonce, engine.last_index, engine.last_term, self._quorum.incarnation
        )
        for peer in engine.peer_ids:
            self._outbox.send_now(peer, frame)
        if self._quorum.is_majority(self._pre_votes):
            self._campaign(transfer=0)

    def on_pre_vote(self, node_id: str, frame: PreVote, now: float) -> None:
        engine = self._state
        granted = (
            frame.term > engine.term
            and not self._is_sticky(now)
            and self._is_up_to_date(frame.last_term, frame.last_index)
        )
        self._outbox.send_now(node_id, PreVoteResponse(engine.term, frame.nonce, granted, self._quorum.incarnation))

    def on_pre_vote_response(self, node_id: str, frame: PreVoteResponse, now: float) -> None:
        self.observe_term(frame.term, now)
        if not self._pre_vote_nonce or frame.nonce != self._pre_vote_nonce or not frame.granted:
            return
        if self._quorum.is_voter(node_id, frame.incarnation):
            self._pre_votes.add(node_id)
            if self._quorum.is_majority(self._pre_votes):
                self._campaign(transfer=0)

    def _is_up_to_date(self, last_term: int, last_index: int) -> bool:
        """Section 5.4.1: a log that ends in a later term, or in the same one and is at least as long."""
        return (last_term, last_index) >= (self._state.last_term, self._state.last_index)

    # ------------------------------------------------------------------ votes

    def _campaign(self, transfer: int) -> None:
        engine = self._state
        engine.consensus.start_election()
        self._pre_vote_nonce = 0
        self.deadline = self._clocks.monotonic() + self._timeout()
        self._metrics.elections += 1
        frame = RequestVote(engine.term, engine.last_index, engine.last_term, self._quorum.incarnation, transfer)
        for peer in engine.peer_ids:
            self._outbox.put(peer, frame)

    def on_request_vote(self, node_id: str, frame: RequestVote, now: float) -> None:
        engine = self._state
        if frame.transfer or not self._is_sticky(now):
            self.observe_term(frame.term, now)
        granted = engine.consensus.request_vote(node_id, frame)
        if granted:
            self.deadline = now + self._timeout()
        self._outbox.put(node_id, Vote(engine.term, granted, self._quorum.incarnation, self._clocks.wall_ms()))

    def on_vote(self, node_id: str, frame: Vote, now: float) -> None:
        self._on_clock(node_id, frame.wall_ms, now)
        self.observe_term(frame.term, now)
        self._state.consensus.count_vote(node_id, frame)

    def after_sync(self, now: float) -> bool:
        """Take up a leadership that was won. Called after the turn's sync: the own vote is durable then.

        Returns whether there must be another turn soon, because this node stands for election now.
        """
        engine = self._state
        stands = self._try_transfer()
        if engine.consensus.has_won():
            engine.become_leader()
            self._pre_vote_nonce = 0  # of a candidate whose votes came late: an answer to it would end what begins here
            self._led_since = now
            self._metrics.leaderships += 1
            log.info("leading in term %d, from entry %d", engine.term, engine.no_op_index)
            self._on_elected(now)
        return stands

    # ------------------------------------------------------------------ transfer, at the target

    def on_transfer(self, node_id: str, frame: TimeoutNow, now: float) -> None:
        engine = self._state
        if frame.term != engine.term or node_id != engine.leader_id or frame.nonce in self._transfers_seen:
            return
        self._transfers_seen = {frame.nonce}
        self._transfer = frame
        self._try_transfer()

    def _try_transfer(self) -> bool:
        """Stand for election as the leader asked, once all that is committed is applied here."""
        frame, engine = self._transfer, self._state
        if frame is None:
            return False
        if frame.term != engine.term or not self._quorum.self_is_voter or engine.last_index < frame.last_index:
            self._transfer = None
        elif self._is_membership_current():
            self._transfer = None
            log.info("the leader %s hands over", engine.leader_id)
            self._campaign(transfer=frame.nonce)
            return True
        return False
