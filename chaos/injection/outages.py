"""Crashes and partitions that last for a block. Faults combine them."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

from chaos.harness.cluster import Node
from chaos.testbed.proxied_cluster import ProxiedCluster
from chaos.testbed.proxy import Channel


@contextmanager
def killed(nodes: Sequence[Node]) -> Iterator[None]:
    for node in nodes:
        node.program.kill()
    yield
    for node in nodes:
        node.start()


@contextmanager
def cut(channels: Sequence[Channel]) -> Iterator[None]:
    for channel in channels:
        channel.cut()
    yield
    for channel in channels:
        channel.heal()


def isolated(cluster: ProxiedCluster, node: Node) -> AbstractContextManager[None]:
    """Partition a node from all other nodes, including those that join later. Clients can still reach it."""
    return cut([*cluster.channels_from(node), *cluster.channels_to(node)])


@contextmanager
def silent(cluster: ProxiedCluster, node: Node) -> Iterator[None]:
    """Partition a node from all other nodes, and drop the packets of its clients."""
    with cluster.client_link(node).silenced(), isolated(cluster, node):
        yield
