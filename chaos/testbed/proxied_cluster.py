"""The cluster under test: real nodes whose peer and client traffic passes through proxies.

A node can reach a peer at two addresses: the one in its own `peers`, and the one given to `runstate member add`.
The first is a link for that pair of nodes. The second is the same for all nodes, so it is a switch that reads the
sender's ID from the first frame and passes the connection to the same link. A partition therefore cuts both paths.

When the suite runs as root, each node also has a small filesystem of its own.
"""

import contextlib
import os
import shutil
from collections.abc import Mapping
from functools import partial
from itertools import permutations
from pathlib import Path
from types import TracebackType

from chaos.harness.cluster import Cluster, Node
from chaos.harness.tmpfs import MIB, MountError, small_disk
from chaos.testbed.background_loop import BackgroundLoop
from chaos.testbed.proxy import Channel, Link, Switch
from runstate_cluster.transport.framing import MAX_FRAME_BYTES, FrameReader
from runstate_cluster.transport.handshake import HELLO
from runstate_cluster.transport.member_exchange import MEMBERS

DISK_MIB = 384
SPARES = ("n4", "n5")
_SENDER_POSITION = {HELLO: 3, MEMBERS: 2}  # of the sender's ID in each kind of first frame


class ProxiedCluster(Cluster):
    """Three members and two spares.

    `urls` leads through the proxies, and `has_small_disks` is true if the mounts succeeded.
    """

    def __init__(self, directory: Path, background: BackgroundLoop, *, seed: str = "", bug: str = "") -> None:
        """Configure the nodes. `bug` names a bug from `chaos.bugs` to inject into each of them."""
        self._background = background
        self._seed = seed
        self._links: dict[tuple[str, str], Link] = {}
        self._disks = contextlib.ExitStack()
        super().__init__(directory)
        for name in SPARES:
            self.spare(name)
        self._clients = {
            node.id: Link(background, node.url.removeprefix("http://"), f"{seed} clients {node.id}")
            for node in self.all_nodes
        }
        self._switches = {node.id: Switch(background, partial(self._route, node.id)) for node in self.all_nodes}
        for node, other in permutations(self.all_nodes, 2):
            self._link(node.id, other.id)  # the switches cannot create links, because they run on the loop
        for node in self.all_nodes:
            if bug:
                # -O disables the server's assertions, which would catch most bugs before the checkers do.
                node.command = self.bootstrap_command = ("-O", "-m", "chaos.bugs", bug)
        self.has_small_disks = os.geteuid() == 0 and self._mount()

    def _mount(self) -> bool:
        try:
            for node in self.all_nodes:
                self._disks.enter_context(small_disk(node.data, DISK_MIB * MIB))
        except MountError:
            return False
        return True

    def __enter__(self) -> ProxiedCluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        super().__exit__(kind, error, traceback)
        self._disks.close()

    # ------------------------------------------------------------------ network

    def _link(self, dials: str, to: str) -> Link:
        if (dials, to) not in self._links:
            seed, opposite = f"{self._seed} {dials} {to}", self._links.get((to, dials))
            self._links[dials, to] = Link(self._background, self._peers[to], seed, opposite)
        return self._links[dials, to]

    def _route(self, to: str, received: bytes) -> Link | None:
        for frame in FrameReader(MAX_FRAME_BYTES).feed(received):
            assert isinstance(frame, list), frame
            return self._links[frame[_SENDER_POSITION[frame[0]]], to]
        return None

    def addresses(self, node: Node) -> Mapping[str, str]:
        """Return a node's peer addresses: its own, at which it listens, and a proxy for each other member."""
        return {
            name: address if name == node.id else self._link(node.id, name).address
            for name, address in super().addresses(node).items()
        }

    def member_address(self, node: Node) -> str:
        return self._switches[node.id].address

    @property
    def urls(self) -> list[str]:
        return [self.client_url(node) for node in self.all_nodes]

    def client_url(self, node: Node) -> str:
        return f"http://{self._clients[node.id].address}"

    def client_link(self, node: Node) -> Link:
        return self._clients[node.id]

    def channel(self, source: Node, target: Node) -> Channel:
        """Return the channel that carries traffic from `source` to `target`, whichever of them connected."""
        return self._links[source.id, target.id].upstream

    def channels_from(self, node: Node) -> list[Channel]:
        return [self.channel(node, other) for other in self.all_nodes if other is not node]

    def channels_to(self, node: Node) -> list[Channel]:
        return [self.channel(other, node) for other in self.all_nodes if other is not node]

    @property
    def client_links(self) -> list[Link]:
        return list(self._clients.values())

    def client_channels(self, node: Node) -> list[Channel]:
        return list(self._clients[node.id].channels)

    # ------------------------------------------------------------------ disks

    def wipe(self, node: Node) -> None:
        """Empty the data directory of a stopped node."""
        for path in node.data.glob("*"):
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
