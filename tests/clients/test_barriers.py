"""Barriers with the released clients: `together` in 0.3.0, and the barrier calls in 0.1.1 and 0.2.0."""

from itertools import count
from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster, Space
from tests.clients.lookups import named
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup

_names = count()


@pytest.fixture
def run() -> str:
    """A new run in the shared space."""
    return f"barriers {next(_names)}"


def test_together_waits_for_the_last_arrival_or_the_end_of_the_run(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    first, second, _ = shared_cluster.nodes
    scope = shared_space.do(first, "PUT", f"/runs/{named(run)}", {})["id"]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        worker = crowd.start("0.3.0", "together_rounds.py", second, "größe/1 %", 2)

        def wait_for_arrival(number: int) -> str:
            path = f"/barriers/by-name/{named(f'größe/1 %/{number}')}"
            barrier = shared_space.do(first, "PUT", path, {"scopeId": scope, "target": 2})["id"]
            crowd.until(lambda: shared_space.do(first, "GET", f"/barriers/{barrier}")["arrived"] == 1)
            return f"/barriers/{barrier}"

        barrier = wait_for_arrival(0)
        assert crowd.count("goes") == 0
        shared_space.do(first, "POST", f"{barrier}/arrive", {"arrivalKey": "other"})
        wait_for_arrival(1)
        shared_space.do(first, "POST", f"/scopes/{scope}/cancel", {})
        assert worker.finish()["stopped"]
    assert crowd.count("goes") == 1


def test_together_timeout_conflict_and_late_arrival(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    node = shared_cluster.nodes[2]
    with ClientProgram("0.3.0", "together_ends.py", shared_space, node, tmp_path, RUNSTATE_RUN=run) as program:
        assert program.finish() == {"timeout": "TimeoutError", "differs": "CONFLICT", "latecomer": "went on"}


@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
def test_barrier_lifecycle(shared_cluster: Cluster, shared_space: Space, tmp_path: Path, version: str) -> None:
    first, second, _ = shared_cluster.nodes
    with ClientProgram(version, "barrier_life.py", shared_space, first, tmp_path, first.url, second.url) as program:
        seen = program.finish()
    assert seen == {
        "fields": ["arrived", "epoch", "id", "scopeId", "state", "target"],
        "arrived": [1, 1, 1],
        "waited": "WAIT_TIMEOUT",
        "early": False,
        "last": "RELEASED",
        "released": "RELEASED",
        "repeated": "RELEASED",
        "late": "BARRIER_RELEASED",
        "passed": "RELEASED",
        "cancelled": "BARRIER_CANCELLED",
        "over": "BARRIER_CANCELLED",
    }
