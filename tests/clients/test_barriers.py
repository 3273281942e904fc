"""Barriers with the released clients: `together` in 0.3.0, and the barrier calls in 0.1.1 and 0.2.0."""

from collections import defaultdict
from itertools import count
from pathlib import Path
from urllib.parse import quote

import pytest

from chaos.harness.cluster import Cluster, Space
from tests.clients.lookups import events
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup

ROUNDS = 60

_names = count()


@pytest.fixture
def run() -> str:
    """A new run in the shared space."""
    return f"barriers {next(_names)}"


def _check_meetings(crowd: WorkerGroup, members: int) -> int:
    """Check that no worker passed a barrier before all had arrived. Return the number of complete rounds."""
    came: dict[int, list[int]] = defaultdict(list)
    went: dict[int, list[int]] = defaultdict(list)
    for program in crowd.programs:
        for line in program.seen():
            if "comes" in line:
                came[line["comes"]].append(line["at"])
            elif "goes" in line:
                went[line["goes"]].append(line["at"])
    for number, at in went.items():
        assert len(came[number]) == members, f"round {number} completed with {len(came[number])} participants"
        assert max(came[number]) <= min(at), f"round {number}: a worker continued before all had arrived"
    return sum(len(at) == members for at in went.values())


@pytest.mark.timeout(600)
def test_workers_at_all_nodes_go_on_together_also_over_a_leaders_death(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        for node in shared_cluster.followers():
            for _ in range(2):
                crowd.start("0.3.0", "together_rounds.py", node, "größe/1 %", 4)
        crowd.over_a_leaders_death(lambda: crowd.count("goes"), 12)
        node = shared_cluster.nodes[0]
        scope = shared_space.do(node, "PUT", f"/runs/{quote(run)}", {})["id"]
        shared_space.do(node, "POST", f"/scopes/{scope}/cancel", {})
        assert [program.finish().get("stopped") for program in crowd.programs] == [True] * 4
    assert _check_meetings(crowd, 4) >= 9
    released = events(shared_space, node, "barrier.released")
    names = [event["payload"]["name"] for event in released if event["scopeId"] == scope]
    assert len(set(names)) == len(names), "each barrier must open once"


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


@pytest.mark.timeout(600)
def test_barriers_hold_over_a_leaders_death(shared_cluster: Cluster, shared_space: Space, tmp_path: Path) -> None:
    node = shared_cluster.nodes[0]
    scope = shared_space.do(node, "POST", "/scopes", {})["id"]
    body = {"scopeId": scope, "target": 4}
    made = [{"method": "POST", "path": "/barriers", "body": body}] * ROUNDS
    results = shared_space.do(node, "POST", "/batch", {"operations": made})["results"]
    barriers = [result["body"]["id"] for result in results]
    with WorkerGroup(shared_space, tmp_path) as crowd:
        for version, follower in zip(("0.1.1", "0.2.0"), shared_cluster.followers(), strict=True):
            for number in range(2):
                crowd.start(version, "barrier_rounds.py", follower, scope, f"{follower.id}-{number}", *barriers)
        crowd.over_a_leaders_death(lambda: crowd.count("goes"), 12)
        crowd.until(lambda: crowd.count("goes") == 4 * ROUNDS, within_seconds=90)
    assert _check_meetings(crowd, 4) == ROUNDS
