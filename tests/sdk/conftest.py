"""Fixtures of the SDK tests. Each file gets its own in-memory server, and a real cluster if it asks for one."""

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from runstate.testing import Server, server
from tests.integration.conftest import pytest_runtest_makereport as pytest_runtest_makereport


@pytest.fixture(scope="module")
def memory_server() -> Iterator[Server]:
    """A server with a virtual clock, for tests that involve no failover."""
    with server() as made:
        yield made


@pytest.fixture(scope="module")
def shared_space(memory_server: Server, tmp_path_factory: pytest.TempPathFactory) -> Space:
    """The space of `memory_server`, with all permissions. The server appears as a cluster of one node."""
    node = Node("memory", memory_server.url, tmp_path_factory.getbasetemp() / "unused.toml")
    cluster = SimpleNamespace(nodes=[node], urls=[node.url], programs=[])
    return Space(cluster, memory_server.space_id, memory_server.api_key)


@pytest.fixture(scope="module")
def cluster_space(shared_cluster: Cluster) -> Space:
    """A space on three real nodes, with all permissions."""
    return shared_cluster.space()
