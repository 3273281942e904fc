"""Work limits with the released clients 0.1.1 and 0.2.0, created and checked through several nodes concurrently."""

from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster
from tests.clients.program import ClientProgram


@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
def test_work_limit_lifecycle(shared_cluster: Cluster, tmp_path: Path, version: str) -> None:
    first, second, third = shared_cluster.nodes
    space = shared_cluster.space(version, permissions=("work", "resource_config", "read"))
    with ClientProgram(version, "work_limits.py", space, first, tmp_path, first.url, second.url) as program:
        seen = program.finish()
    assert seen == {
        "same": True,
        "made": ["reviews/ü", 3, 0, True],
        "of its own run": True,
        "differs": "CONFLICT",
        "unknown": "NOT_FOUND",
        "none": "VALIDATION_FAILED",
        "stopped": "SCOPE_CANCELLED",
    }
    assert space.do(third, "GET", "/work-limits")["workLimits"] == [], "work limits of ended runs must not be listed"
