"""On the leader, append the entries that change the members, one at a time.

These are the operator's requests (add, remove and admit), the promotion of a learner that has caught up, and the drop
of a leaving member. `runstate_statemachine.membership` describes them.

A change takes effect when it is applied. The leader appends one only after it has applied the previous one, so every
frame that carries a change has a commit index that covers the previous one, and a follower stores both in one WAL
transaction. A node campaigns only after applying what it knows to be committed (`raft.election`). Its voters are
therefore at most one change behind its log, and the quorums of any two leaders overlap.
"""

import logging

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.leadership_transfer import LeadershipTransfer
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.replication import Replication
from runstate_statemachine.membership.changes import drop_operation
from runstate_statemachine.membership.replacement import promote_operation

LEAVING_S = 1.0  # how long a leaving member stays connected, so that its requests in flight can complete

log = logging.getLogger("cluster.admission")


class MemberChanges:
    """Keeps at most one unapplied membership entry in the log.

    A learner is promoted only while it is within about an election timeout of the commit index. It must also have
    responded at its address, or members that must dial it could not connect.
    """

    def __init__(
        self, context: RaftContext, replication: Replication, queue: ProposalQueue, transfer: LeadershipTransfer
    ) -> None:
        self._state = context.state
        self._machine = context.machine
        self._replication = replication
        self._queue = queue
        self._transfer = transfer
        self._max_lag_s = context.max_timeout_s
        self._is_address_verified = context.transport.is_address_verified
        self.reset()

    def reset(self) -> None:
        """Clear the state when this node loses leadership."""
        self._appended_index = 0  # this leader's latest membership entry
        self._target = (0, float("-inf"))  # a recent commit index that a learner must reach, and its time
        self._drop_at: float | None = None
        self._transfer_at = float("-inf")

    def step(self, now: float) -> None:
        """Append the next change, if one is due. Call only on a leader that has applied its no-op entry."""
        if self._queue.paused or self._appended_index > self._state.applied_index:
            return
        # Complete the current change first. Requests conflict with it, so their retries could delay it indefinitely.
        if self._must_hand_over() and now >= self._transfer_at and self._transfer.begin(now, lambda _: None):
            self._transfer_at = now + 3 * self._max_lag_s  # a transfer pauses writes, so space out the attempts
        elif self._promote(now) or self._drop(now) or self._queue.append_member_change():
            self._appended_index = self._state.last_index

    def _must_hand_over(self) -> bool:
        """Return whether this leader is not a voter. Only another leader can drop or promote it.

        It is usually leaving. It is a learner if it was elected while leaving, and then added again.
        """
        return self._state.node_id not in self._machine.members()

    def _promote(self, now: float) -> bool:
        learners = self._machine.learners()
        if not learners:
            return False
        if now - self._target[1] > self._max_lag_s:
            self._target = (self._state.commit_index, now)
        index, since = self._target
        for node_id, learner in learners.items():
            incarnation = self._replication.incarnation_at(node_id, max(learner.index, index), since)
            if (
                incarnation is not None
                and learner.incarnation in (0, incarnation)
                and self._is_address_verified(node_id)
            ):
                log.info("%s has caught up: promoting it to voter with incarnation %d", node_id, incarnation)
                self._queue.append_alone(promote_operation(node_id, incarnation))
                return True
        return False

    def _drop(self, now: float) -> bool:
        leaving = self._machine.leaving()
        if leaving is None or leaving.node_id == self._state.node_id:
            return False
        if self._drop_at is None:
            self._drop_at = now + LEAVING_S
        if now < self._drop_at:
            return False
        self._drop_at = None
        log.info("completing the removal of %s", leaving.node_id)
        self._queue.append_alone(drop_operation(leaving.node_id))
        return True
