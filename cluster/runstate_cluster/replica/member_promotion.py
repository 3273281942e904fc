"""On the leader, promote an admitted learner to voter once it has caught up.

Replacing a member takes two entries: the admission and the promotion. `runstate_statemachine.membership.replacement`
explains why. It is safe because any node that has the second entry knows that the first is committed. The leader has
applied the first, so every frame that carries the second has a commit index that covers it, and a follower stores both
in one WAL transaction. A node campaigns only after applying what it knows to be committed (`raft.election`).
"""

import logging

from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.replication import Replication
from runstate_cluster.raft.state import RaftState
from runstate_statemachine.machine import Machine
from runstate_statemachine.membership.replacement import promote_operation

log = logging.getLogger("cluster.admission")


class MemberPromotion:
    """Appends at most one promotion entry at a time."""

    def __init__(self, state: RaftState, machine: Machine, replication: Replication, queue: ProposalQueue) -> None:
        self._state = state
        self._machine = machine
        self._replication = replication
        self._queue = queue
        self._proposed_index = 0  # this leader's latest promotion entry

    def step(self) -> None:
        """Promote a learner that has caught up. Call only on a leader that has applied its no-op entry."""
        learners = self._machine.learners()
        if not learners or self._queue.paused or self._proposed_index > self._state.applied_index:
            return
        for node_id, learner in learners.items():
            incarnation = self._replication.incarnation_at(node_id, learner.index)
            if incarnation is not None and learner.incarnation in (0, incarnation):
                log.info("%s has caught up: promoting it to voter with incarnation %d", node_id, incarnation)
                self._queue.append_alone(promote_operation(node_id, incarnation))
                self._proposed_index = self._state.last_index
                return

    def reset(self) -> None:
        """Clear the state when this node loses leadership."""
        self._proposed_index = 0
