"""A leader crash is transparent to the released clients: requests to the other nodes wait and succeed."""

from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster, Space
from tests.clients.jobs import said
from tests.clients.worker_group import WorkerGroup


@pytest.mark.timeout(600)
def test_once_and_queues_survive_a_leader_kill(shared_cluster: Cluster, shared_space: Space, tmp_path: Path) -> None:
    first, second = shared_cluster.followers()
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN="failover") as crowd:
        worker = crowd.start("0.3.0", "queue_serve.py", first, "jobs", "plain", "{}")
        producer = crowd.start("0.3.0", "once_on_and_on.py", second, "jobs")
        crowd.over_a_leaders_death(lambda: crowd.count("done"), 5)
        assert producer.program.terminate() == 0
        crowd.terminate()
    numbers = list(range(crowd.count("done")))
    assert [line["executes"] for line in said([producer], "executes")] == numbers
    assert [line["began"] for line in said([worker], "began")] == numbers


@pytest.mark.timeout(600)
def test_claims_survive_a_leader_kill(shared_cluster: Cluster, shared_space: Space, tmp_path: Path) -> None:
    with WorkerGroup(shared_space, tmp_path) as crowd:
        for version, node in zip(("0.1.1", "0.2.0"), shared_cluster.followers(), strict=True):
            crowd.start(version, "claim_on_and_on.py", node, node.id)
        crowd.over_a_leaders_death(lambda: min(len(program.seen()) for program in crowd.programs), 10)
        crowd.terminate()
    for program in crowd.programs:
        generations = [line["generation"] for line in program.seen() if "generation" in line]
        assert generations == list(range(1, len(generations) + 1))
