"""Import `cluster` from here to use the shared cluster in a file whose tests need neither their own log nor options."""

import pytest

from chaos.harness.cluster import Cluster


@pytest.fixture
def cluster(crashable_cluster: Cluster) -> Cluster:
    """The shared cluster, which is restored to health after each test."""
    return crashable_cluster
