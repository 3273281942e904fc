"""Cluster alerts are listed together with a space's alerts."""

from __future__ import annotations

from runstate_api.endpoints.cluster_health import ClusterHealth, MemberHealth, State, cluster_alerts
from tests.api.support.server import Api, served


def health(may_lose: int, *members: tuple[State, bool | None], refuses: bool | None = False) -> ClusterHealth:
    """Build n1's view of nodes n1, n2, … with the given states and voter flags."""
    told = [
        MemberHealth(f"n{number}", None, state, 0, counts, None, "voter")
        for number, (state, counts) in enumerate(members, 1)
    ]
    return ClusterHealth("n1", "n1", None, 1, "DEGRADED", may_lose, refuses, None, told)


@served
async def test_space_alerts_include_an_unreachable_node_and_a_full_disk(api: Api) -> None:
    answer = await api.call("GET", "/ops/attention")
    (gone,) = answer["attention"]
    assert (gone["kind"], gone["severity"], gone["id"]) == ("NODE", "warn", "n2")
    assert answer["counts"] == {"NODE": 1}
    api.replica.exhausted = "the disk is full"
    answer = await api.call("GET", "/ops/attention")
    assert [(one["kind"], one["severity"]) for one in answer["attention"]] == [("DISK", "bad"), ("NODE", "warn")]


def test_node_alert_states_the_remaining_fault_tolerance() -> None:
    leads, follows, gone = ("leader", True), ("follower", True), ("unreachable", None)
    assert list(cluster_alerts(health(1, leads, follows, follows, refuses=None))) == []
    (last,) = cluster_alerts(health(0, leads, follows, gone))
    assert last.message == (
        "Node 'n3' is unreachable. If one more node fails, the cluster loses quorum and becomes unavailable."
    )
    (first,) = cluster_alerts(health(1, leads, follows, follows, follows, gone))
    assert first.message.endswith("The cluster can tolerate losing 1 more node.")
    (new,) = cluster_alerts(health(0, leads, follows, ("follower", False)))
    assert "'n3' lost its disk and is not a voter until it is admitted" in new.message
