"""For a file whose tests need neither a log nor options of their own: imported there, this is the `cluster` of them."""

import pytest

from chaos.harness.cluster import Cluster


@pytest.fixture
def cluster(hurt_cluster: Cluster) -> Cluster:
    """The nodes that stand already, well again after each test."""
    return hurt_cluster
