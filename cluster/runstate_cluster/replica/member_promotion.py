"""The leader's part in counting a member again: it lists an awaited one once that has what the others had committed.

Why in two entries, and why the second one only here, is said in `runstate_statemachine.membership.replacement`. What makes it safe is that
whoever has the second entry knows that the first is committed: this leader has applied the first, so its commit index,
which every frame with the second entry carries, covers it, and a follower keeps both in one transaction. A node that
knows it stands for election only after it has applied it (`runstate_cluster.raft.election`).
"""

import logging

from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.replication import Replication
from runstate_cluster.raft.state import RaftState
from runstate_statemachine.machine import Machine
from runstate_statemachine.membership.replacement import promote_operation

log = logging.getLogger("cluster.admission")


class MemberPromotion:
    def __init__(self, engine: RaftState, machine: Machine, replication: Replication, intake: ProposalQueue) -> None:
        self._state = engine
        self._machine = machine
        self._replication = replication
        self._queue = intake
        self._proposed_index = 0  # of the latest entry by which this leader lists a member

    def step(self) -> None:
        """Only at a leader that has applied everything of the terms before."""
        awaited = self._machine.learners()
        if not awaited or self._queue.paused or self._proposed_index > self._state.applied_index:
            return
        for node_id, wanted in awaited.items():
            incarnation = self._replication.incarnation_at(node_id, wanted.index)
            if incarnation is not None and wanted.incarnation in (0, incarnation):
                log.info("%s has what the others have: it counts from now on, incarnation %d", node_id, incarnation)
                self._queue.append_alone(promote_operation(node_id, incarnation))
                self._proposed_index = self._state.last_index
                return

    def reset(self) -> None:
        """This node leads no more, or anew."""
        self._proposed_index = 0
