"""Quotas with the released clients: `limit` and `take` in 0.3.0, and the quota calls in 0.1.1 and 0.2.0."""

from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.waiting import eventually
from tests.clients.lookups import events, row
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup

_names = count()


@pytest.fixture
def run() -> str:
    """A new run in the shared space."""
    return f"quotas {next(_names)}"


@pytest.mark.parametrize("mode", ["FIXED", "SLIDING", "TOKEN_BUCKET"])
def test_limit_waits_for_units_in_every_mode(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str, mode: str
) -> None:
    """The client can declare only fixed windows, so it looks up the other quotas by name."""
    first, second, _ = shared_cluster.nodes
    shared_space.do(first, "POST", "/allowances", {"name": run, "unitsLimit": 2, "windowSeconds": 1, "mode": mode})
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        crowd.start("0.3.0", "quota_on_and_on.py", second, run, 2, *([2] if mode == "FIXED" else []))
        crowd.until(lambda: crowd.count("called") and row(shared_space, first, "allowances", run)["waiting"])
        crowd.terminate()  # the worker finishes the call that is waiting
    consumed = events(shared_space, first, "allowance.consumed", run)
    assert [event["payload"]["units"] for event in consumed] == [2] * crowd.count("called")


def test_limit_errors(shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str) -> None:
    node = shared_cluster.nodes[1]
    with ClientProgram("0.3.0", "quota_ends.py", shared_space, node, tmp_path, RUNSTATE_RUN=run) as program:
        seen = program.finish()
    assert seen == {
        "waits": True,
        "unknown": "NOT_FOUND",
        "first": "fine",
        "differing": "ConflictError",
        "too many": "VALIDATION_FAILED",
        "second": "fine",
        "timeout": "TimeoutError",
        "stopped": "StoppedError",
    }
    # No abandoned waiter remains in the wait queue.

    def quota() -> dict[str, Any]:
        return row(shared_space, node, "allowances", "ends")

    eventually(lambda: quota()["waiting"] == 0, within_seconds=10, what=lambda: f"nobody in line: {quota()}")
    assert quota()["consumed"] == 2


@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
def test_quota_lifecycle(shared_cluster: Cluster, shared_space: Space, tmp_path: Path, version: str) -> None:
    first, second, _ = shared_cluster.nodes
    space = shared_cluster.space(version, permissions=("work", "resource_config", "read"))
    with ClientProgram(version, "quota_life.py", space, first, tmp_path, first.url, second.url) as program:
        seen = program.finish()
    assert seen == {
        "same": True,
        "differs": "CONFLICT",
        "taken": [2, 2, 2, 3],
        "exhausted": "exhausted",
        "overtakes": "exhausted",
        "waited": 3,
        "status": ["consumed", "cooldownUntil", "remaining", "waiting", "windowStart"],
        "cooldown": True,
        "shorter": True,
        "cooling": "exhausted",
        "timeout": "WAIT_TIMEOUT",
        "stopped": "SCOPE_CANCELLED",
    }
