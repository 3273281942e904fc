"""On the leader, raise the cluster to the highest feature level that its members support.

A raise is a log entry, so every node first applies the earlier entries by their own rules, whatever its snapshot had.
"""

import logging

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_statemachine.membership.raising import operations_towards
from runstate_statemachine.schema.log_entry import LOWEST_SERVED_LEVEL

log = logging.getLogger("cluster.core")


class LevelRaiser:
    """Proposes the entries that raise the level, one at a time. `own_level` is the level that this node reports."""

    def __init__(self, context: RaftContext, queue: ProposalQueue, own_level: int) -> None:
        self._machine = context.machine
        self._queue = queue
        self._quorum = context.quorum
        self._transport = context.transport
        self._own_level = own_level
        self.reset()

    def reset(self) -> None:
        """Clear the state when this node loses leadership."""
        self._proposed_index = 0

    def step(self) -> None:
        """Propose the next entry if one is needed. Call only on a leader that has applied its no-op entry."""
        current = self._machine.feature_level
        if current >= self._own_level or self._queue.paused or self._machine.index < self._proposed_index:
            return
        level = self._agreed_level()
        if level <= current or level < LOWEST_SERVED_LEVEL:
            return
        operations = operations_towards(self._machine.store, level)
        if protected_spaces := len(operations) - 1:
            log.warning(
                "turning autoPurge off in %d spaces, so that raising the feature level deletes none of their ended "
                "runs; to turn it on, run `runstate space change ID --auto-purge on`",
                protected_spaces,
            )
        else:
            log.info("raising the feature level from %d to %d; older releases can no longer run", current, level)
        self._proposed_index = self._queue.append_internal(operations)

    def _agreed_level(self) -> int:
        """Return the highest level that the members allow, or 0.

        A disconnected member may run an older release, so it holds the level back. It cannot hold it below the lowest
        served level, because the operator could not remove it there. If it returns with an older release, it exits at
        the raise and asks for a newer one.
        """
        members = self._machine.member_ids()
        levels = {self._quorum.node_id: self._own_level}
        levels |= {member: peer.feature_level for member in members if (peer := self._transport.peer_info(member))}
        if levels.keys() >= set(members):
            return min(levels.values())
        # A leader that has lost its followers must not leave them an entry which their release cannot apply.
        return min(LOWEST_SERVED_LEVEL, *levels.values()) if self._quorum.is_majority(levels) else 0
