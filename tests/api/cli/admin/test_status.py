"""`runstate status` on a healthy cluster, with one node down, and without a quorum."""

import json
import re
import urllib.request
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from chaos.harness.cli import operator_flags
from chaos.harness.cluster import Cluster
from chaos.harness.ports import PortBlock
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate_api.cli import main
from runstate_api.cli.client.readiness import Probe
from runstate_statemachine.schema.types import time_text
from tests.api.support.cli import run

pytestmark = pytest.mark.slow


def rows(out: str) -> dict[str, list[str]]:
    """Return the table's rows by node address."""
    return {word: line.split() for line in out.splitlines() for word in line.split() if word.startswith("http://")}


def views_given(url: str) -> float:
    """Return how many cluster status requests that node has served."""
    with urllib.request.urlopen(f"{url}/metrics", timeout=HANG_SECONDS) as answer:
        lines = answer.read().decode().splitlines()
    return sum(
        float(line.split()[1])
        for line in lines
        if line.startswith("runstate_requests_total") and 'operation="cluster.show"' in line
    )


def test_healthy_cluster_lists_every_node(shared_cluster: Cluster, tmp_path: Path) -> None:
    shown = run(tmp_path, "status", *operator_flags(shared_cluster))
    assert (shown.status, shown.err) == (0, "")
    assert shown.out.split("\n")[0].split() == [
        "NODE",
        "ROLE",
        "TERM",
        "COMMIT",
        "APPLIED",
        "LAG",
        "FREE",
        "ADDRESS",
        "READY",
    ]
    table = rows(shown.out)
    assert set(table) == set(shared_cluster.urls)
    assert sorted(row[1] for row in table.values()) == ["follower", "follower", "leader"]
    leader = shared_cluster.leader()
    assert table[leader.url][:2] == [leader.id, "leader"]
    assert all(row[5].isdigit() for row in table.values())
    assert all(re.fullmatch(r"[0-9]+[MG]iB", row[6]) for row in table.values())
    assert all(row[8] == "yes" for row in table.values())


def test_discovers_all_members_from_the_leader(shared_cluster: Cluster, tmp_path: Path) -> None:
    leader = shared_cluster.leader()
    key = str(shared_cluster.directory / "operator.key")
    shown = run(tmp_path, "status", "--endpoints", leader.url, "--operator-key-file", key)
    assert shown.status == 0
    assert set(rows(shown.out)) == set(shared_cluster.urls)


def test_one_follower_is_enough_to_find_the_leader(shared_cluster: Cluster, tmp_path: Path) -> None:
    leader, follower = shared_cluster.leader(), shared_cluster.followers()[0]
    shown = run(tmp_path, "status", "--endpoints", follower.url)
    assert (shown.status, set(rows(shown.out))) == (0, {leader.url, follower.url})
    assert "no leader" not in shown.out
    key = str(shared_cluster.directory / "operator.key")
    shown = run(tmp_path, "status", "--endpoints", follower.url, "--operator-key-file", key)
    assert (shown.status, set(rows(shown.out))) == (0, set(shared_cluster.urls))
    assert "to see whether new work is rejected, add the leader's address" in shown.out


def test_queries_the_leader_regardless_of_endpoint_order(shared_cluster: Cluster, tmp_path: Path) -> None:
    leader, followers = shared_cluster.leader(), shared_cluster.followers()
    key = str(shared_cluster.directory / "operator.key")
    for urls in ([followers[0].url, leader.url], [leader.url, followers[0].url]):
        before = views_given(leader.url)
        shown = run(tmp_path, "status", "--endpoints", ",".join(urls), "--operator-key-file", key)
        assert shown.status == 0
        assert views_given(leader.url) == before + 1
        assert "add the leader's address" not in shown.out
        assert all(row[5].isdigit() for row in rows(shown.out).values())


def test_unreachable_endpoints_are_not_reported_as_no_leader(tmp_path: Path) -> None:
    with PortBlock() as block:
        shown = run(tmp_path, "status", "--endpoints", f"http://127.0.0.1:{block.ports[0]}")
    assert shown.status == 2
    assert shown.out.splitlines()[-1].startswith("no node is reachable: ")
    assert shown.out.endswith("check that the nodes are running and that the endpoints are correct\n")


def test_hints_at_the_operator_key_when_it_is_missing(shared_cluster: Cluster, tmp_path: Path) -> None:
    shown = run(tmp_path, "status", environ={"RUNSTATE_ENDPOINTS": ",".join(shared_cluster.urls)})
    assert shown.status == 0
    assert shown.out.endswith("to see replication lag, pass --operator-key-file or set RUNSTATE_OPERATOR_KEY\n")


def told(monkeypatch: pytest.MonkeyPatch, probes: list[Probe], view: Callable[[str], dict[str, Any]]) -> None:
    """Stub the nodes' responses. `view` returns the status fields that are specific to the node at an address."""
    same = {"members": [], "refusesNewWork": None, "backupMinutes": None, "featureLevel": 9}
    same |= {"node": "n1", "leader": "n1"}
    by_endpoint = {probe.endpoint: probe for probe in probes}
    monkeypatch.setattr("runstate_api.cli.admin.status.probe", lambda endpoint, proxy: by_endpoint[endpoint])
    monkeypatch.setattr("runstate_api.cli.admin.status.operator_call", lambda to, *_: {**same, **view(to.endpoints[0])})
    monkeypatch.setattr("runstate_api.cli.admin.status.describe_upgrade", lambda view: "")
    monkeypatch.setenv("RUNSTATE_OPERATOR_KEY", "key")


def ready(node: str, role: str) -> Probe:
    return Probe(f"http://{node}", reachable=True, problem="", body={"node": node, "role": role, "term": 2})


def test_the_last_backup_is_the_newest_of_any_node(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """With separate backup directories, a node knows only its own backups, so the leader may report none."""
    now = datetime.now(UTC)
    monkeypatch.setattr("runstate_api.cli.admin.status.datetime", Mock(wraps=datetime, now=lambda zone: now))
    taken = {"http://n1": None, "http://n2": time_text(int((now.timestamp() - 90) * 1000)), "http://n3": None}
    probes = [ready("n1", "leader"), ready("n2", "follower"), ready("n3", "follower")]
    told(monkeypatch, probes, lambda url: {"backupMinutes": 60, "lastBackupAt": taken[url]})
    assert main(["status", "--endpoints", ",".join(taken)]) == 0
    assert "the last backup is 90s old\n" in capsys.readouterr().out


@pytest.mark.parametrize(("match", "lag"), [(0, "-"), (90, "10")])
def test_lag_is_unknown_for_a_node_that_never_replicated(
    match: int, lag: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    members = [
        {"id": "n1", "url": "http://n1", "match": 100, "lag": 0, "membership": "voter"},
        {"id": "n2", "url": None, "match": match, "lag": 100 - match, "membership": "voter"},
    ]
    down = Probe("http://n2", reachable=False, problem="connection refused", body={})
    told(monkeypatch, [ready("n1", "leader"), down], lambda url: {"members": members})
    assert main(["status", "--endpoints", "http://n1,http://n2"]) == 1
    assert rows(capsys.readouterr().out)["http://n2"][:6] == ["n2", "-", "-", "-", "-", lag]


@pytest.mark.real_time("starts real nodes")
def test_reports_clock_skew(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster") as cluster:
        wrong = cluster.nodes[0]
        cluster.configure(wrong, clock_skew_ms=-3_600_000)
        cluster.start()

        def told() -> bool:
            shown = run(tmp_path, "status", *operator_flags(cluster))
            assert shown.status == 0
            return bool(re.search(f"{wrong.id}: clock is (3600.|3599.)[0-9] s behind the cluster's time", shown.out))

        eventually(told, what="the clock of one node is called wrong")


def test_reports_degraded_then_no_leader_as_nodes_fail(crashable_cluster: Cluster, tmp_path: Path) -> None:
    victim, other = crashable_cluster.followers()
    victim.program.kill()
    shown = run(tmp_path, "status", *operator_flags(crashable_cluster))
    assert shown.status == 1
    row = rows(shown.out)[victim.url]
    assert (row[:5], row[8:]) == ([victim.id, "-", "-", "-", "-"], ["connection", "refused"])
    assert shown.out.endswith(f"degraded: {victim.id}\n")

    other.program.kill()
    left = next(node for node in crashable_cluster.nodes if node.alive)
    eventually(lambda: left.readiness().get("leader") is None, what="the last one leads no more")
    shown = run(tmp_path, "status", *operator_flags(crashable_cluster))
    assert shown.status == 2
    assert rows(shown.out)[left.url][1] in ("follower", "candidate")
    assert shown.out.endswith("no leader: 0 of 3 nodes are ready; a quorum is required\n")
    said = json.loads(run(tmp_path, "status", "--json", *operator_flags(crashable_cluster)).out)
    assert said["verdict"] == 2
    assert {row["address"] for row in said["nodes"]} == set(crashable_cluster.urls)
