"""`runstate bootstrap` against real nodes."""

from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster
from tests.api.support.cli import run

pytestmark = pytest.mark.slow


@pytest.mark.real_time("starts real nodes")
def test_bootstrap_forms_a_cluster_and_is_idempotent(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster") as cluster:
        for node in cluster.nodes:
            node.start()
        config = str(cluster.nodes[1].config_path)
        first = run(tmp_path, "bootstrap", "--quiet-period", "0", "--config", config)
        assert (first.status, first.err) == (0, "")
        assert first.out.startswith("cluster ")
        assert first.out.endswith(" of n1, n2, n3\n")
        cluster.wait_ready()
        second = run(tmp_path, "bootstrap", "--config", config)
        assert (second.status, second.out) == (0, first.out)


def test_reports_an_invalid_configuration(tmp_path: Path) -> None:
    refused = run(tmp_path, "bootstrap", "--id", "n1")
    assert refused.status == 64
    assert refused.err.startswith("runstate: invalid node configuration:\n  listen is not set: ")
