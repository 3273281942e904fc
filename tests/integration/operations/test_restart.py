"""Planned restarts: a rolling restart with SIGTERM causes no client errors, and a full stop loses no data."""

from pathlib import Path

import pytest

from chaos.checks.request_history import check_history
from chaos.harness.cluster import Cluster, Space
from chaos.harness.committed_log import Replay, committed_log
from chaos.harness.load.processes import Load

pytestmark = pytest.mark.slow


@pytest.mark.timeout(600)
def test_a_rolling_restart_gives_no_client_an_error(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    with Load(space, tmp_path / "load", idle_ms=200) as load:
        for node in [cluster.followers()[0], cluster.leader()]:
            load.wait_for_more(60)
            assert node.program.terminate() == 0, node.program.log_tail()
            load.wait_for_more(60)
            cluster.restart([node])
        requests = load.finish()
    check_history(requests)
    refused = [one for one in requests for fault in one.faults if "UNAVAILABLE" in fault]
    assert not refused, refused[:3]
    unknown = [one for one in requests if not one.status]
    assert not unknown, unknown[:3]
    assert len(set(cluster.digests().values())) == 1
    cluster.stop()
    replay = Replay(committed_log(cluster))
    replay.check_responses(requests)
    replay.check_no_duplicates(requests)


def test_leader_transfers_leadership_on_sigterm(cluster: Cluster, space: Space) -> None:
    old = cluster.leader()
    term = old.readiness()["term"]
    assert old.program.terminate() == 0, old.program.log_tail()
    new = cluster.leader()
    assert new is not old
    # The only election is the leadership transfer.
    assert new.readiness()["term"] == term + 1
    assert space.call(new, "PUT", "/runs/after", {}).status == 201


def test_data_survives_full_cluster_restart(cluster: Cluster, space: Space) -> None:
    run = space.do(cluster.nodes[0], "PUT", "/runs/kept", {})
    body = {"key": "lock", "scopeId": run["id"], "holder": "h", "holderSession": "s", "leaseSeconds": 600}
    held = space.do(cluster.nodes[1], "POST", "/claims", body, idempotency_key="k")
    before = cluster.digests()
    cluster.stop()
    cluster.restart(cluster.nodes)
    for node in cluster.nodes:
        assert space.do(node, "PUT", "/runs/kept", {}) == run
        assert space.do(node, "POST", "/claims", body, idempotency_key="k") == held
        assert space.do(node, "POST", "/claims/lock/renew", {"token": held["token"]})["generation"] == 1
    after = cluster.digests()
    assert len(set(before.values())) == len(set(after.values())) == 1
