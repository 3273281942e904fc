"""`runstate transfer` against real nodes."""

import json
from pathlib import Path

import pytest

from chaos.harness.cli import operator_flags
from chaos.harness.cluster import Cluster
from tests.api.support.cli import run

pytestmark = pytest.mark.slow


def test_transfers_to_the_named_or_another_node(shared_cluster: Cluster, tmp_path: Path) -> None:
    target = shared_cluster.followers()[0]
    shown = run(tmp_path, "transfer", target.id, *operator_flags(shared_cluster))
    assert (shown.status, shown.err) == (0, "")
    assert shared_cluster.leader() is target
    assert shown.out == f"{target.id} is the leader in term {target.readiness()['term']}\n"
    shown = run(tmp_path, "transfer", "--json", *operator_flags(shared_cluster))
    leader = shared_cluster.leader()
    assert leader is not target
    assert json.loads(shown.out) == {
        "leader": leader.id,
        "leaderUrl": leader.url,
        "term": leader.readiness()["term"],
    }


def test_rejects_an_unknown_node(shared_cluster: Cluster, tmp_path: Path) -> None:
    shown = run(tmp_path, "transfer", "n9", *operator_flags(shared_cluster))
    assert shown.status != 0
    assert "'n9' is not a member; the members are n1, n2, n3" in shown.err
