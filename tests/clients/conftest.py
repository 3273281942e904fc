"""Fixtures for the released-client tests: each release is installed once, and each test file has its own space."""

import pytest

from chaos.harness.cluster import Cluster, Space
from tests.clients.released import VERSIONS, installed
from tests.integration.conftest import pytest_runtest_makereport as pytest_runtest_makereport


@pytest.fixture(scope="session", autouse=True)
def _released_clients() -> None:
    for version in VERSIONS:
        installed(version)


@pytest.fixture(scope="module")
def shared_space(shared_cluster: Cluster) -> Space:
    """A space whose key has the default permissions, like a user's program."""
    return shared_cluster.space(permissions=("work", "resource_config", "read"))
