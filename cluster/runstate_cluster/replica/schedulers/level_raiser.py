"""On the leader, raise a cluster whose data is from an older release to the lowest feature level that is served.

The raise is a log entry, so every node first applies the older entries by their own rules, whatever its snapshot had.
"""

import logging

from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.runtime.interfaces import TransportPort
from runstate_statemachine.machine import Machine
from runstate_statemachine.membership.feature_level import migration_operations
from runstate_statemachine.schema.log_entry import LOWEST_SERVED_LEVEL

log = logging.getLogger("cluster.core")


class LevelRaiser:
    """Proposes the raise, unless a connected member is too old for it.

    A member that is down cannot hold it back, because nobody can remove that member before the cluster serves. If it
    returns with an older release, it exits at the raise and asks for a newer one.
    """

    def __init__(self, machine: Machine, queue: ProposalQueue, transport: TransportPort) -> None:
        self._machine = machine
        self._queue = queue
        self._transport = transport

    def step(self) -> None:
        """Call only on a leader that has applied its no-op entry."""
        machine, queue = self._machine, self._queue
        if machine.feature_level >= LOWEST_SERVED_LEVEL or queue.paused or not queue.is_idle:
            return
        peers = map(self._transport.peer_info, machine.member_ids())
        if all(peer is None or peer.feature_level >= LOWEST_SERVED_LEVEL for peer in peers):
            log.warning("raising the feature level from %d to %d", machine.feature_level, LOWEST_SERVED_LEVEL)
            queue.append_internal(migration_operations(machine.store))
