"""Fixtures for the integration tests, and a hook that prints the nodes' logs when a test fails.

Prefer `shared_cluster`, or `crashable_cluster` if the test kills or pauses nodes. Use a dedicated `cluster` only if
the test reads the Raft log, sets options, or counts something that other tests would add to.
"""

from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster, Space


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    """A dedicated, ready three-node cluster. An indirect parameter supplies the node options."""
    with Cluster(tmp_path / "cluster", options=getattr(request, "param", {})) as nodes:
        yield nodes.start()


@pytest.fixture
def space(cluster: Cluster) -> Space:
    """A space on the dedicated cluster."""
    return cluster.space()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        for value in getattr(item, "funcargs", {}).values():
            if isinstance(value, Cluster):
                report.sections += [(f"log of {name}", text) for name, text in value.logs()]
    return report
