"""What needs a person of the cluster is told with what needs one in a space."""

from __future__ import annotations

from runstate_api.endpoints.cluster_health import ClusterHealth, MemberHealth, State, cluster_alerts
from tests.api.support.server import Api, served


def health(may_lose: int, *members: tuple[State, bool | None], refuses: bool | None = False) -> ClusterHealth:
    """Of a cluster of nodes n1, n2, … that are and count so, as n1 sees it."""
    told = [MemberHealth(f"n{number}", None, state, 0, counts) for number, (state, counts) in enumerate(members, 1)]
    return ClusterHealth("n1", "n1", None, 1, "DEGRADED", may_lose, refuses, told)


@served
async def test_a_space_hears_that_a_node_is_gone_and_that_new_work_is_refused(api: Api) -> None:
    answer = await api.call("GET", "/ops/attention")
    (gone,) = answer["attention"]
    assert (gone["kind"], gone["severity"], gone["id"]) == ("NODE", "warn", "n2")
    assert answer["counts"] == {"NODE": 1}
    api.replica.exhausted = "the disk is full"
    answer = await api.call("GET", "/ops/attention")
    assert [(one["kind"], one["severity"]) for one in answer["attention"]] == [("DISK", "bad"), ("NODE", "warn")]


def test_what_may_yet_be_lost_is_said() -> None:
    leads, follows, gone = ("leader", True), ("follower", True), ("unreachable", None)
    assert list(cluster_alerts(health(1, leads, follows, follows, refuses=None))) == []
    (last,) = cluster_alerts(health(0, leads, follows, gone))
    assert last.message == (
        "The node 'n3' of the cluster is not reached. When one more node is lost, nothing is answered until it is back."
    )
    (first,) = cluster_alerts(health(1, leads, follows, follows, follows, gone))
    assert first.message.endswith("It goes on when 1 more node is lost.")
    (new,) = cluster_alerts(health(0, leads, follows, ("follower", False)))
    assert "'n3' lost its disk and does not count until it is admitted" in new.message
