"""`runstate restore --if-empty` when it cannot decide. `tests/ops/test_helm.py` runs it before real nodes."""

from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster
from runstate_cluster.storage.data_directory import cluster_of
from tests.api.support.cli import run

pytestmark = pytest.mark.slow


@pytest.mark.real_time("starts real nodes")
def test_nothing_is_restored_while_another_node_may_have_data(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster") as cluster:
        first = cluster.nodes[0]
        ran = run(tmp_path, "restore", "missing", "--if-empty", "--wait", "0", "--config", str(first.config_path))
        assert ran.status == 70
        assert "timed out waiting for the file missing, n2 at " in ran.err
        assert "(connection refused), n3 at " in ran.err
        assert cluster_of(first.data) is None


@pytest.mark.parametrize(
    ("arguments", "said"),
    [(("file", "--wait", "5"), "--wait needs --if-empty"), (("-", "--if-empty"), "cannot read standard input")],
)
def test_rejects_conflicting_flags(tmp_path: Path, arguments: tuple[str, ...], said: str) -> None:
    ran = run(tmp_path, "restore", *arguments)
    assert ran.status == 64
    assert said in ran.err
