"""A leader crash is transparent to the released clients: requests to the other nodes wait and succeed."""

from collections import Counter
from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster, Space
from tests.clients.worker_group import WorkerGroup

ROUNDS = 3


@pytest.mark.timeout(600)
def test_once_survives_a_leader_kill(shared_cluster: Cluster, shared_space: Space, tmp_path: Path) -> None:
    executions = tmp_path / "executions"
    executions.touch()

    def done() -> list[str]:
        return executions.read_text().splitlines()

    for number in range(ROUNDS):
        with WorkerGroup(shared_space, tmp_path / f"round-{number}", RUNSTATE_RUN=f"round {number}") as crowd:
            for node in shared_cluster.followers():
                crowd.start("0.3.0", "once_on_and_on.py", node, f"round-{number}-{node.id}", executions)
            crowd.over_a_leaders_death(lambda: len(done()), 20)
            crowd.terminate()
    assert not {piece: count for piece, count in Counter(done()).items() if count > 1}


@pytest.mark.timeout(600)
def test_claims_survive_a_leader_kill(shared_cluster: Cluster, shared_space: Space, tmp_path: Path) -> None:
    with WorkerGroup(shared_space, tmp_path) as crowd:
        for version, node in zip(("0.1.1", "0.2.0"), shared_cluster.followers(), strict=True):
            crowd.start(version, "claim_on_and_on.py", node, node.id)
        crowd.over_a_leaders_death(lambda: min(len(program.seen()) for program in crowd.programs), 20)
        crowd.terminate()
    for program in crowd.programs:
        generations = [line["generation"] for line in program.seen() if "generation" in line]
        assert generations == list(range(1, len(generations) + 1))
