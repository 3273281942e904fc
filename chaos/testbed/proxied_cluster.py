"""The cluster under test: real nodes whose peer and client traffic passes through proxies.

When the suite runs as root, each node also has a small filesystem of its own.
"""

import contextlib
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType

from chaos.harness.cluster import Cluster, Node
from chaos.harness.tmpfs import MIB, MountError, small_disk
from chaos.testbed.background_loop import BackgroundLoop
from chaos.testbed.proxy import Channel, Link

DISK_MIB = 384


class ProxiedCluster(Cluster):
    """A three-node cluster. `urls` leads through the proxies, and `has_small_disks` is true if the mounts succeeded."""

    def __init__(self, directory: Path, background: BackgroundLoop, *, seed: str = "", bug: str = "") -> None:
        """Configure the nodes. `bug` names a bug from `chaos.bugs` to inject into each of them."""
        self._background = background
        self._seed = seed
        self._links: dict[tuple[str, str], Link] = {}
        self._disks = contextlib.ExitStack()
        super().__init__(directory)
        self._clients = {
            node.id: self._link("clients", node.id, node.url.removeprefix("http://")) for node in self.nodes
        }
        for node in self.nodes:
            if bug:
                # -O disables the server's assertions, which would catch most bugs before the checkers do.
                node.command = ("-O", "-m", "chaos.bugs", bug)
        self.has_small_disks = os.geteuid() == 0 and self._mount()

    def _mount(self) -> bool:
        try:
            for node in self.nodes:
                self._disks.enter_context(small_disk(node.data, DISK_MIB * MIB))
        except MountError:
            return False
        return True

    def __enter__(self) -> "ProxiedCluster":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        super().__exit__(kind, error, traceback)
        self._disks.close()

    # ------------------------------------------------------------------ network

    def _link(self, dials: str, to: str, address: str) -> Link:
        if (dials, to) not in self._links:
            self._links[dials, to] = Link(self._background, address, f"{self._seed} {dials} {to}")
        return self._links[dials, to]

    def addresses(self, node: Node) -> Mapping[str, str]:
        """Return a node's peer addresses. In each pair the node with the greater ID connects, so it uses a proxy."""
        true = super().addresses(node)
        return {
            name: address if name >= node.id else self._link(node.id, name, address).address
            for name, address in true.items()
        }

    @property
    def urls(self) -> list[str]:
        return [f"http://{self._clients[node.id].address}" for node in self.nodes]

    def channel(self, source: Node, target: Node) -> Channel:
        """Return the channel that carries traffic from `source` to `target`."""
        if source.id > target.id:
            return self._links[source.id, target.id].upstream
        return self._links[target.id, source.id].downstream

    def channels_from(self, node: Node) -> list[Channel]:
        return [self.channel(node, other) for other in self.nodes if other is not node]

    def channels_to(self, node: Node) -> list[Channel]:
        return [self.channel(other, node) for other in self.nodes if other is not node]

    def client_channels(self, node: Node) -> list[Channel]:
        return list(self._clients[node.id].channels)

    # ------------------------------------------------------------------ disks

    def wipe(self, node: Node) -> None:
        """Empty the data directory of a stopped node."""
        for path in node.data.iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()
