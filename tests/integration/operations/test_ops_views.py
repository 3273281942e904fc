"""All nodes report the same diagnostics after a worker crash, a leader crash and the loss of two nodes."""

from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.waiting import eventually
from tests.integration.support.shared import cluster as cluster

pytestmark = pytest.mark.slow

WHO = {"holderSession": "s"}


def test_every_node_reports_dead_worker_and_takeover(cluster: Cluster, space: Space) -> None:
    leader = cluster.leader()
    scope = space.do(leader, "PUT", "/runs/views", {})["id"]
    box = space.do(leader, "PUT", "/mailboxes/by-name/jobs", {})["id"]
    task = space.do(leader, "POST", "/tasks", {"scopeId": scope, "mailboxId": box, "taskKey": "t", "input": 1})
    asked = {**WHO, "scopeId": scope, "mailboxId": box}
    space.do(leader, "POST", "/tasks/admit", {**asked, "holder": "ann", "leaseSeconds": 1})
    leader.program.kill()
    others = [node for node in cluster.nodes if node.alive]
    cluster.leader(others)

    def needs() -> Any:
        """Return the active alerts of each remaining node."""
        return [space.do(node, "GET", "/ops/attention")["attention"] for node in others]

    eventually(lambda: all(len(told) == 2 for told in needs()), within_seconds=20, what=lambda: str(needs()))
    for node, (gone, lost) in zip(others, needs(), strict=True):
        assert (gone["kind"], gone["id"]) == ("NODE", leader.id)
        assert (lost["kind"], lost["holder"]) == ("LOST", "ann")
        assert lost["lost"] == [{"kind": "task", "id": task["taskId"], "name": "t", "label": "1"}]
        (queue,) = space.do(node, "GET", "/ops/queues")["queues"]
        assert (queue["ready"], queue["leased"], queue["needs"][0]["could"]) == (1, 0, True)
    taken = space.do(others[0], "POST", "/tasks/admit", {**asked, "holder": "bob", "leaseSeconds": 60})
    for node in others:
        (takeover,) = space.do(node, "GET", "/ops/history?kind=TAKEOVER")["history"]
        told = takeover["payload"]
        assert (told["previousHolder"], told["previousEnd"], told["holder"]) == ("ann", "LAPSED", "bob")
        (worker,) = space.do(node, "GET", "/ops/holders")["holders"]
        assert (worker["holder"], worker["holds"][0]["id"]) == ("bob", taken["taskId"])


def test_last_surviving_node_reports_cluster_health(cluster: Cluster, space: Space) -> None:
    first, second, last = cluster.nodes

    def health() -> Any:
        told = space.do(last, "GET", "/ops/cluster")
        return told["health"], told["mayLose"]

    eventually(lambda: health() == ("HEALTHY", 1), within_seconds=20, what=lambda: str(health()))
    first.program.kill()
    eventually(lambda: health() == ("DEGRADED", 0), within_seconds=20, what=lambda: str(health()))
    second.program.kill()
    eventually(lambda: health() == ("NO_LEADER", 0), within_seconds=20, what=lambda: str(health()))
