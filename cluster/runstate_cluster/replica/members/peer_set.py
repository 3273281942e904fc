"""Decide which nodes this node connects to, and detect that it was removed from the cluster.

A node connects to the members in the newest member list that it knows. That is usually the list in its own state. A
node that missed membership changes may not know the leader, though, and then cannot receive the log. Nodes therefore
exchange their lists with every member that is not connected. A removed node learns of its removal in the same way.
An exchange also verifies an added member's address, which a connection does not do if that member dialled it.

Every list is applied state, so the one with the higher index is newer. A list from a peer only decides about
connections. Votes are always counted against this node's own state.
"""

import logging
from collections.abc import Callable, Mapping

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.replication import Replication
from runstate_cluster.runtime.interfaces import MemberList

EXCHANGE_S = 1.0
# How long a node must be missing from the list before it counts as removed. A newer list can arrive in this time.
REMOVED_AFTER_S = 3.0

log = logging.getLogger("cluster.members")


class PeerSet:
    """Keeps the peers of Raft and of the transport equal to the member list.

    Args:
        configured: The `peers` option. It stands in for the member list until the node has one that includes it.
        joined_index: The index of the list by which this node joined, or 0. Earlier lists do not concern this node.
        on_removed: Called once when this node has been removed.
    """

    def __init__(
        self,
        context: RaftContext,
        replication: Replication,
        configured: Mapping[str, str],
        joined_index: int,
        on_removed: Callable[[], None],
    ) -> None:
        self._state = context.state
        self._machine = context.machine
        self._replication = replication
        self._transport = context.transport
        self._incarnation = context.quorum.incarnation
        self._joined_index = joined_index
        self._on_removed = on_removed
        self._addresses = dict.fromkeys(configured, "")  # the members that the transport connects to
        self._received = MemberList(0, {})  # the newest list from a peer
        self._exchange_at = 0.0
        self._removed_at: float | None = None  # when this node will count as removed
        self.is_leaving = False  # whether this node is being removed, or was
        context.transport.member_lists = self

    def newest(self) -> MemberList:
        """Return the newest member list that this node knows."""
        if self._received.index > self._state.applied_index:
            return self._received
        return MemberList(self._state.applied_index, self._machine.member_addresses(), self._machine.added_voters())

    def receive(self, members: MemberList) -> None:
        """Note a peer's member list. The next tick acts on it."""
        if members.index > self._received.index:
            self._received = members

    @property
    def has_leader(self) -> bool:
        return self._state.leader_id is not None

    def tick(self, now: float) -> None:
        """Update the peers, check for this node's removal, and exchange lists with unconnected members."""
        members = self.newest()
        if members.index >= self._joined_index:
            self._connect_to(members.addresses)
            self._check_removal(members, now)
        if now >= self._exchange_at:
            self._exchange_at = now + EXCHANGE_S
            for node_id in self._state.peer_ids:
                if not (self._state.is_connected(node_id) and self._transport.is_address_verified(node_id)):
                    self._transport.exchange_members(node_id)

    def _connect_to(self, addresses: dict[str, str]) -> None:
        if addresses == self._addresses:
            return
        if addresses.keys() != self._addresses.keys():
            log.info("the members are now %s", ", ".join(sorted(addresses)))
        self._addresses = addresses
        self._transport.set_members(addresses)
        self._state.set_peers(addresses)
        self._replication.on_peers_changed()

    def _check_removal(self, members: MemberList, now: float) -> None:
        me, leaving = self._state.node_id, self._machine.leaving()
        is_replaced = members.has_replaced(me, self._incarnation, self._joined_index)
        is_listed = me in members.addresses and not is_replaced
        self.is_leaving = not is_listed or (leaving is not None and leaving.node_id == me)
        # A node that still has a leader, or entries to apply, may be about to learn that it was added again.
        may_return = not is_replaced and (self.has_leader or members.index < self._state.commit_index)
        if is_listed or may_return:
            self._removed_at = None
        elif self._removed_at is None:
            self._removed_at = now + REMOVED_AFTER_S
        elif now >= self._removed_at:
            self._removed_at = float("inf")
            self._on_removed()
