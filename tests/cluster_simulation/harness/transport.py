"""One node's end of the simulated network, and the boot history of its peers."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from pysyncobj.node import Node
from pysyncobj.transport import Transport

from runstate_cluster.runtime.interfaces import MemberList, MemberListPort, Message
from runstate_cluster.transport.address_book import AddressBook
from runstate_cluster.transport.handshake import PeerInfo
from runstate_cluster.transport.rollback_detection import PROMISES, BootHistory
from tests.cluster_simulation.harness.disk import Disk
from tests.cluster_simulation.harness.network import Connection, Network


class SimulatedTransport(Transport):  # type: ignore[misc]
    """A substitute for `runstate_cluster.transport.peers.PeerTransport`. `end` stops the node.

    The network routes by node ID, but a node still needs an address for each peer that it contacts.
    """

    member_lists: MemberListPort | None = None

    def __init__(
        self,
        network: Network,
        node_id: str,
        incarnation: int,
        addresses: Mapping[str, str],
        lives: SimulatedBootHistory,
        end: Callable[[str], object],
    ) -> None:
        super().__init__(None, None, [])
        self.network = network
        self.node_id = node_id
        self.incarnation = incarnation
        self.boot_history = lives
        self._end = end
        self._infos: dict[str, PeerInfo] = {}  # each peer's handshake on its current connection
        self._last: dict[str, Message] = {}  # the last vote or acknowledgement on that connection
        self.nodes = {peer: Node(peer) for peer in addresses if peer != node_id}
        self._addresses = AddressBook(node_id, addresses, encrypted=False, allow_plaintext=False)
        self._exchanging: set[str] = set()
        self.current: dict[str, Connection] = {}
        self.before_send: Callable[[Message], None] = lambda message: None

    async def start(self) -> None:
        self.network.join(self)

    async def close(self) -> None:
        self.network.leave(self)

    def hello(self) -> PeerInfo:
        return self.boot_history.info(self.node_id, self.incarnation)

    def accepts(self, info: PeerInfo) -> bool:
        """Return whether a handshake is that of a peer, and not of a removed disk whose ID was added again."""
        is_replaced = self.member_list().has_replaced(info.node_id, info.incarnation, info.joined_index)
        return info.node_id in self.nodes and not is_replaced

    def outdated(self, info: PeerInfo) -> str | None:
        return self.boot_history.detect_rollback(info)

    def refused(self, peer_id: str, reason: str) -> None:
        self._end(self.boot_history.on_rejected(peer_id, reason))

    def peer_info(self, node_id: str) -> PeerInfo | None:
        return self._infos[node_id] if node_id in self.current else None

    def certificate_expiries(self) -> dict[str, float]:
        return {}

    def set_addresses(self, addresses: Mapping[str, str]) -> None:
        self._addresses.configure(addresses)

    def is_address_verified(self, node_id: str) -> bool:
        return True

    def address_of(self, node_id: str) -> str | None:
        return self._addresses.address(node_id)

    def check_address(self, node_id: str, address: str) -> None:
        self._addresses.check(node_id, address)

    def set_members(self, addresses: Mapping[str, str]) -> None:
        self._addresses.set_members(addresses)
        for peer_id in sorted(self.current.keys() - addresses.keys()):
            self.network.hang_up(self, peer_id)
        self.nodes = {peer: Node(peer) for peer in addresses if peer != self.node_id}

    def member_list(self) -> MemberList:
        assert self.member_lists is not None
        return self.member_lists.newest()

    def exchange_members(self, node_id: str) -> None:
        def done(members: MemberList | None) -> None:
            assert self.member_lists is not None
            self._exchanging.discard(node_id)
            if members is not None:
                self.member_lists.receive(members)

        is_running = self.network.transports.get(self.node_id) is self
        if is_running and node_id not in self._exchanging and self.address_of(node_id) is not None:
            self._exchanging.add(node_id)
            sent = self.member_list()
            self.network.request(self.node_id, node_id, lambda peer: peer._respond(self.node_id, sent), done)

    def _respond(self, sender: str, members: MemberList) -> MemberList:
        assert self.member_lists is not None
        if sender in self.nodes or not self.member_lists.has_leader:
            self.member_lists.receive(members)
        return self.member_list()

    def send(self, node: Node, message: Message) -> bool:
        connection = self.current.get(node.id)
        if connection is None:
            return False
        self.before_send(message)
        self.network.send(connection, self.node_id, node.id, message)
        return True

    def flush(self) -> None:
        """Do nothing, because this transport batches no messages."""

    def connected(self, info: PeerInfo, connection: Connection) -> None:
        self.boot_history.record_boot(info)
        self._forget(info.node_id)
        self._infos[info.node_id] = info
        self.current[info.node_id] = connection
        self._onNodeConnected(self.nodes[info.node_id])

    def disconnected(self, peer_id: str, connection: Connection) -> None:
        if self.current.get(peer_id) is connection:
            self._forget(peer_id)
            del self.current[peer_id]
            self._onNodeDisconnected(self.nodes[peer_id])

    def _forget(self, peer_id: str) -> None:
        if peer_id in self._last:
            self.boot_history.record_term(self._infos[peer_id], self._last.pop(peer_id))

    def receive(self, peer_id: str, connection: Connection, message: Message) -> None:
        if self.current.get(peer_id) is connection:
            if message.get("type") in PROMISES:
                self._last[peer_id] = message
            self._onMessageReceived(self.nodes[peer_id], message)


class SimulatedBootHistory(BootHistory):
    """The boot history of a node and its peers, stored on a `Disk`."""

    def __init__(self, disk: Disk, feature_level: int) -> None:
        super().__init__(None, lambda: disk.term, disk.condemn)
        self._disk = disk
        self._feature_level = feature_level
        self._seen = dict(disk.met)

    def info(self, node_id: str, incarnation: int) -> PeerInfo:
        """Return this node's handshake information."""
        disk, url = self._disk, f"http://{node_id}.test"
        boots = (len(disk.lives), tuple(disk.lives))
        level = self._feature_level
        return PeerInfo(
            1, "simulated", node_id, incarnation, 1, level, url, None, *boots, disk.term, "", disk.joined_index
        )

    def record_boot(self, info: PeerInfo) -> None:
        before = self._seen.get(info.node_id)
        super().record_boot(info)
        met = self._seen.get(info.node_id)
        if met is not None and (before is None or (before.incarnation, before.id) != (met.incarnation, met.id)):
            self._disk.met = dict(self._seen)
