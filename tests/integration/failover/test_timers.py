"""Timers on real nodes fire once and promptly, without a polling client, despite crashes and outages."""

import time
from collections import Counter
from datetime import datetime
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.waiting import eventually

pytestmark = pytest.mark.slow

PROMPT_S = 2.0  # allows for two busy cores and an election


def at(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def arm(space: Space, node: Node, **body: Any) -> dict[str, Any]:
    scope = space.do(node, "PUT", "/runs/timers", {})["id"]
    return space.do(node, "POST", "/timers", {"scopeId": scope, **body})


def timer(space: Space, node: Node, timer_id: str, wait_ms: int = 0) -> dict[str, Any]:
    return space.do(node, "GET", f"/timers/{timer_id}?waitMs={wait_ms}", within_seconds=wait_ms / 1000 + 10)


def events(space: Space, node: Node, type_: str) -> list[tuple[str, str, str]]:
    """Return (timer, scheduled time, event time) for all events of this type."""
    found: list[tuple[str, str, str]] = []
    cursor = ""
    while page := (reply := space.do(node, "GET", f"/events?limit=1000{cursor}"))["events"]:
        found += [
            (event["aggregate"]["id"], event["payload"]["fireAt"], event["createdAt"])
            for event in page
            if event["type"] == type_
        ]
        cursor = f"&cursor={reply['nextCursor']}"
    return found


def settled(cluster: Cluster) -> None:
    """Check that all nodes have the same outcomes, also after restarting from their own disks."""
    assert len(set(cluster.digests().values())) == 1


# ---------------------------------------------------------------------- one-shot timers


@pytest.mark.timeout(600)
def test_timers_fire_once_when_leader_dies_at_due_time(cluster: Cluster, space: Space) -> None:
    """The leader is killed within 50 ms of the due time of many timers, which no client polls."""
    for offset_s in (-0.02, 0.01):
        leader = cluster.leader()
        fire_many(cluster, space, leader, cluster.followers()[0], offset_s)
        cluster.restart([leader])
    settled(cluster)


def fire_many(cluster: Cluster, space: Space, leader: Node, other: Node, offset_s: float) -> None:
    scope = space.do(other, "PUT", "/runs/timers", {})["id"]
    due = time.time() + 3
    body = {"scopeId": scope, "at": datetime.fromtimestamp(due).astimezone().isoformat()}
    made = [{"method": "POST", "path": "/timers", "body": body}] * 200
    ids = {result["body"]["id"] for result in space.do(other, "POST", "/batch", {"operations": made})["results"]}
    assert len(ids) == 200
    time.sleep(max(0, due + offset_s - time.time()))
    leader.program.kill()
    cluster.leader()

    def fired() -> list[tuple[str, str, str]]:
        return [one for one in events(space, other, "timer.fired") if one[0] in ids]

    eventually(lambda: len(fired()) >= 200, within_seconds=10, what="all have fired")
    # Each event was written when its timer fired, not when a client read it.
    lateness = [at(when) - at(fire_at) for _, fire_at, when in fired()]
    assert min(lateness) >= 0
    assert max(lateness) < PROMPT_S
    assert Counter(one[0] for one in fired()) == dict.fromkeys(ids, 1)


def test_timers_survive_full_cluster_restart(cluster: Cluster, space: Space) -> None:
    node = cluster.nodes[0]
    fired = arm(space, node, afterSeconds=0)
    armed = arm(space, node, afterSeconds=5)
    late = arm(space, node, afterSeconds=1)
    cluster.stop()
    eventually(lambda: time.time() > at(late["fireAt"]) + 0.2, within_seconds=10, what="a time has passed meanwhile")
    cluster.restart(cluster.nodes)
    ready_at = time.time()
    for node in cluster.nodes:
        assert timer(space, node, fired["id"])["token"] == fired["token"]
    awaited = timer(space, cluster.nodes[1], armed["id"], wait_ms=30_000)
    assert (awaited["state"], awaited["fireAt"]) == ("FIRED", armed["fireAt"])
    assert at(awaited["firedAt"]) >= at(awaited["fireAt"])
    assert at(awaited["firedAt"]) < max(at(awaited["fireAt"]), ready_at) + PROMPT_S
    found = timer(space, cluster.nodes[2], late["id"])
    assert (found["state"], found["fireAt"]) == ("FIRED", late["fireAt"])
    assert set(Counter(one[0] for one in events(space, node, "timer.fired")).values()) == {1}
    settled(cluster)


# ---------------------------------------------------------------------- recurring timers


@pytest.mark.timeout(600)
def test_recurring_timer_misses_no_firing_across_failover(cluster: Cluster, space: Space) -> None:
    made = arm(space, cluster.nodes[0], everySeconds=1, missed="CATCH_UP")

    def beats(node: Node) -> list[tuple[str, str, str]]:
        return [one for one in events(space, node, "timer.fired") if one[0] == made["id"]]

    leader, (other, _) = cluster.leader(), cluster.followers()
    eventually(lambda: beats(other), within_seconds=20, what="the first firing")
    leader.program.kill()
    cluster.leader()
    wanted = len(beats(other)) + 2
    eventually(lambda: len(beats(other)) >= wanted, within_seconds=20, what="two more firings")
    cluster.restart([leader])
    times = [at(fire_at) for _, fire_at, _ in beats(cluster.nodes[0])]
    assert [round(time_ - times[0], 3) for time_ in times] == [float(number) for number in range(len(times))]
    assert max(at(when) - at(fire_at) for _, fire_at, when in beats(cluster.nodes[0])) < PROMPT_S
    space.do(cluster.nodes[0], "POST", f"/timers/{made['id']}/cancel", {})
    settled(cluster)


def every_minute_later() -> str:
    """Return a cron expression for every minute of two hours that begin more than an hour from now."""
    hour = time.gmtime().tm_hour
    return f"* {(hour + 2) % 24},{(hour + 3) % 24} * * *"


def skew_to(wall_s: float) -> int:
    """Return the `clock_skew_ms` with which a node's wall time is now `wall_s`."""
    return round((wall_s - time.time()) * 1000)


@pytest.mark.timeout(600)
def test_cron_timer_is_rescheduled_when_leader_dies_after_firing(cluster: Cluster, space: Space) -> None:
    """Each leader with the failpoint crashes when it proposes the next firing time, until one without it leads."""
    made = arm(space, cluster.nodes[0], cron=every_minute_later(), missed="CATCH_UP")
    assert at(made["fireAt"]) % 60 == 0
    cluster.stop()
    skew_ms = skew_to(at(made["fireAt"]))
    for node in cluster.nodes:
        cluster.configure(node, clock_skew_ms=skew_ms, failpoints=["leader.schedule=kill"])
        node.start()
    eventually(lambda: sum(not node.alive for node in cluster.nodes) == 2, within_seconds=45, what="two leaders die")
    first, second = (node for node in cluster.nodes if not node.alive)
    for node in (first, second):
        assert node.program.status == -9
        cluster.configure(node, clock_skew_ms=skew_ms)
        node.start()
    cluster.wait_ready([first, second])  # the third node also crashes if it becomes the leader
    eventually(lambda: "nextFireAt" in timer(space, first, made["id"]), within_seconds=20, what="the next time")
    assert at(timer(space, second, made["id"])["nextFireAt"]) == at(made["fireAt"]) + 60
    for node in cluster.nodes:
        if not node.alive:
            cluster.configure(node, clock_skew_ms=skew_ms)
            cluster.restart([node])
    assert [one[1] for one in events(space, cluster.nodes[0], "timer.fired")] == [made["fireAt"]]
    settled(cluster)


@pytest.mark.timeout(600)
def test_missed_firings_follow_policy_after_hour_long_outage(cluster: Cluster, space: Space) -> None:
    """CATCH_UP fires for every missed time and SKIP fires once. All timers then continue on schedule."""
    node, cron = cluster.nodes[0], every_minute_later()
    crons = {missed: arm(space, node, cron=cron, missed=missed) for missed in ("CATCH_UP", "SKIP")}
    seconds = arm(space, node, everySeconds=60, missed="CATCH_UP", at=crons["SKIP"]["fireAt"])
    first = at(crons["SKIP"]["fireAt"])
    expected = [first + 60 * number for number in range(59)]
    cluster.stop()
    skew_ms = skew_to(expected[-1])
    for node in cluster.nodes:
        cluster.configure(node, clock_skew_ms=skew_ms)
    cluster.restart(cluster.nodes)

    def fired(timer_id: str) -> list[float]:
        return [at(fire_at) for one, fire_at, _ in events(space, cluster.nodes[1], "timer.fired") if one == timer_id]

    for one in (crons["CATCH_UP"], seconds):
        eventually(lambda: len(fired(one["id"])) >= 59, within_seconds=20, what="all that was missed fires")  # noqa: B023
        assert fired(one["id"])[:59] == expected
    assert fired(crons["SKIP"]["id"]) == [first]
    found = timer(space, cluster.nodes[2], crons["SKIP"]["id"])
    acked = space.do(node, "POST", f"/timers/{found['id']}/ack", {"token": found["token"]})
    assert acked["state"] == "ARMED"
    went_on = eventually(
        lambda: (lambda seen: seen if at(seen["fireAt"]) > at(seen["now"]) else None)(
            timer(space, cluster.nodes[2], found["id"])
        ),
        within_seconds=10,
        what="the leader has said the next time",
    )
    assert went_on is not None
    assert at(went_on["fireAt"]) % 60 == 0
    assert 0 < at(went_on["fireAt"]) - at(went_on["now"]) <= 60
    settled(cluster)
