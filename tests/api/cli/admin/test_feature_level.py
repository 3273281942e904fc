"""`runstate cluster` against real nodes: the feature level, upgrade advice and the `status` alias."""

import json
from pathlib import Path

import pytest

from chaos.harness.cli import operator_flags
from chaos.harness.cluster import Cluster
from runstate_api.cli.admin.feature_level import describe_upgrade
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from tests.api.support.cli import run

pytestmark = pytest.mark.slow


def test_shows_the_current_and_supported_levels(shared_cluster: Cluster, tmp_path: Path) -> None:
    shown = run(tmp_path, "cluster", "feature-level", *operator_flags(shared_cluster))
    assert (shown.status, shown.err) == (0, "")
    first, *nodes = shown.out.splitlines()
    assert first == f"the cluster uses feature level {FEATURE_LEVEL}"
    assert [line.partition(":")[0] for line in nodes] == ["n1", "n2", "n3"]
    assert all(line.endswith(f"supports levels up to {FEATURE_LEVEL}") for line in nodes)
    shown = run(tmp_path, "cluster", "feature-level", "--json", *operator_flags(shared_cluster))
    assert json.loads(shown.out) == {
        "featureLevel": FEATURE_LEVEL,
        "known": dict.fromkeys(("n1", "n2", "n3"), FEATURE_LEVEL),
    }


def test_rejects_a_level_that_the_nodes_do_not_support(shared_cluster: Cluster, tmp_path: Path) -> None:
    shown = run(tmp_path, "cluster", "feature-level", str(FEATURE_LEVEL), *operator_flags(shared_cluster))
    assert (shown.status, shown.out) == (0, f"the cluster uses feature level {FEATURE_LEVEL}\n")
    shown = run(tmp_path, "cluster", "feature-level", str(FEATURE_LEVEL + 1), *operator_flags(shared_cluster))
    assert shown.status != 0
    nodes = ", ".join(f"n{number} up to {FEATURE_LEVEL}" for number in (1, 2, 3))
    assert f"not all nodes support feature level {FEATURE_LEVEL + 1}: {nodes}" in shown.err


def test_cluster_status_is_an_alias_of_status(shared_cluster: Cluster, tmp_path: Path) -> None:
    shown = run(tmp_path, "cluster", "status", *operator_flags(shared_cluster))
    assert (shown.status, shown.err) == (0, "")
    assert "ADDRESS" in shown.out


@pytest.mark.parametrize(
    ("current", "builds", "said"),
    [
        (9, [(9, "0.7"), (9, "0.7"), (9, "0.7")], ""),
        (9, [(9, "0.7"), (9, "0.7"), (None, None)], ""),
        (8, [(8, "0.6"), (9, "0.7"), (None, None)], "the nodes run different releases"),
        (9, [(9, "0.7"), (9, "0.7.1"), (9, "0.7")], "the nodes run different releases"),
        (8, [(9, "0.7"), (9, "0.7"), (None, None)], "`max_feature_level` (n3: not connected)"),
        (8, [(9, "0.7"), (8, "0.7"), (9, "0.7")], "`max_feature_level` (n2: release 0.7, supports levels up to 8)"),
        (8, [(9, "0.7"), (9, "0.7"), (9, "0.7")], "all nodes support feature level 9, but the cluster uses 8; if the"),
        (7, [(8, "0.6"), (8, "0.6"), (8, "0.6")], "run `runstate cluster feature-level 8`"),
    ],
)
def test_reports_an_unfinished_upgrade(current: int, builds: list[tuple[int | None, str | None]], said: str) -> None:
    members = [
        {"id": f"n{place}", "featureLevel": level, "release": release}
        for place, (level, release) in enumerate(builds, start=1)
    ]
    told = describe_upgrade({"featureLevel": current, "members": members})
    assert said in told
    assert bool(told) == bool(said)
