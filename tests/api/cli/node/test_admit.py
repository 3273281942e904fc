"""`runstate node admit`: a real node loses its disk, rejoins as a learner and is promoted to voter."""

import shutil
from pathlib import Path

import pytest

from chaos.harness.cli import operator_flags
from chaos.harness.cluster import Cluster
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.api.support.cli import run

pytestmark = pytest.mark.slow


@pytest.mark.real_time("starts real nodes")
def test_node_with_a_new_disk_is_a_learner_until_admitted(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster") as cluster:
        cluster.start()
        space = cluster.space()
        replaced, other = cluster.followers()
        replaced.program.kill()
        shutil.rmtree(replaced.data)
        cluster.rejoin(replaced)
        assert space.do(replaced, "PUT", "/runs/seen-by-the-new-disk", {})

        # A rolling restart or a drain that saw a ready node here would stop a voter, and with it the cluster.
        probe = ("node", "probe", "--config", str(replaced.config_path))
        assert replaced.call("GET", "/readyz").status == 503
        assert run(tmp_path, *probe).status == 0
        unready = run(tmp_path, *probe, "--ready")
        assert unready.status == 1
        assert f"does not vote; if it has lost its disk, run `runstate node admit {replaced.id}`" in unready.err

        shown = run(tmp_path, "status", *operator_flags(cluster))
        assert shown.status == 1
        assert "  learner\n" in shown.out
        assert (
            f"{replaced.id} is a learner with a new disk: when it has no lag, run `runstate node admit {replaced.id}`"
            in shown.out
        )

        added = run(tmp_path, "member", "add", replaced.id, cluster.member_address(replaced), *operator_flags(cluster))
        assert f"has a new disk: run `runstate node admit {replaced.id}`" in added.err

        for admitted in (run(tmp_path, "node", "admit", replaced.id, *operator_flags(cluster)) for _ in range(2)):
            assert (admitted.status, admitted.err) == (0, "")
            assert admitted.out.startswith(f"{replaced.id} is a voter with incarnation ")
        eventually(
            lambda: run(tmp_path, "status", *operator_flags(cluster)).status == 0,
            what="all is well again",
        )
        assert run(tmp_path, *probe, "--ready", "--wait", str(HANG_SECONDS)).status == 0

        # With the third node down, the other two form a quorum only because the new incarnation is a voter.
        other.program.kill()
        assert space.do(replaced, "PUT", "/runs/after", {})


@pytest.mark.real_time("starts real nodes")
def test_node_is_promoted_only_once_it_replicates(tmp_path: Path) -> None:
    """A learner that is not replicating yet cannot be promoted either. It is promoted once it replicates."""
    with Cluster(tmp_path / "cluster") as cluster:
        cluster.start()
        replaced, _ = cluster.followers()
        replaced.program.kill()
        shutil.rmtree(replaced.data)
        refused = run(tmp_path, "node", "admit", replaced.id, *operator_flags(cluster))
        assert refused.status == 70
        assert f"{replaced.id} is not connected to this node; start it, or use another node" in refused.err

        cluster.configure(replaced, failpoints=["received.append_entries=drop@1-1000000"])
        replaced.start()  # connected, but receives no log entries
        asking = ("node", "admit", replaced.id, "--wait", "0", *operator_flags(cluster))
        eventually(
            lambda: f"{replaced.id} is still a learner" in run(tmp_path, *asking).err,
            what="it is admitted",
        )
        replaced.program.kill()
        cluster.configure(replaced)
        replaced.start()
        eventually(
            lambda: run(tmp_path, "status", *operator_flags(cluster)).status == 0,
            what="it counts by itself",
        )


def test_rejects_an_unknown_node(shared_cluster: Cluster, tmp_path: Path) -> None:
    refused = run(tmp_path, "node", "admit", "n9", *operator_flags(shared_cluster))
    assert refused.status == 70
    assert "NOT_FOUND" in refused.err
