"""A cluster grows from one node to five and shrinks to three under SDK load, without a lost write or lease."""

import sys
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from chaos.checks.final_state import check_final_state
from chaos.harness import members
from chaos.harness.builds import tree_environ
from chaos.harness.cluster import READY_SECONDS, Cluster, Node, Space
from chaos.harness.load.processes import Load
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from chaos.soak_traffic import send_traffic_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

HELD_CLAIMS, LEASE_SECONDS = 20, 8
STALL_SECONDS = 120  # for a busy machine


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """One running node. Clients also have the URLs of four nodes that do not exist yet."""
    with Cluster(tmp_path / "cluster", count=1) as nodes:
        for name in ("n2", "n3", "n4", "n5"):
            nodes.spare(name)
        yield nodes.start()


def event_counts(space: Space, node: Node) -> Counter[str]:
    counts, cursor = Counter[str](), ""
    while events := (page := space.do(node, "GET", f"/events?limit=1000{cursor}"))["events"]:
        counts.update(event["type"] for event in events)
        cursor = f"&cursor={page['nextCursor']}"
    return counts


def is_voter(node: Node, asked: Node) -> bool:
    listed = asked.operator_call("GET", "/cluster").body.get("members", [])
    return any((member["id"], member["membership"]) == (node.id, "voter") for member in listed)


def resize(cluster: Cluster, load: Load, full_rate: threading.Event) -> None:
    """Grow to five nodes, then remove the original node and the leader that succeeds it.

    The SDK traffic runs at full rate while a node catches up and is promoted, and while the cluster shrinks.
    """
    (first,) = cluster.nodes
    for number, node in enumerate(list(cluster.spares)):
        cluster.configure(node)  # with the current members, as `member add` prints them
        if number % 2:
            node.start()  # before it is listed, so clients reach a node that has no cluster
            eventually(node.readiness, within_seconds=60, what=f"{node.id} listens")
        members.begin_add(cluster, node)
        if not node.alive:
            node.start()
        full_rate.set()
        eventually(partial(is_voter, node, first), within_seconds=READY_SECONDS, what=node.program.log_tail)
        full_rate.clear()
        cluster.wait_ready([node])
        load.wait_for_more(30)
    members.wait_for_agreement(cluster)
    assert len(cluster.nodes) == 5
    full_rate.set()
    members.remove(cluster, first)
    load.wait_for_more(30)
    members.remove(cluster, cluster.leader())
    for node in cluster.spares:
        members.wait_for_exit(node)
    full_rate.clear()
    members.wait_for_agreement(cluster)
    load.wait_for_more(30)


def test_growing_and_shrinking_loses_no_write_or_lease(cluster: Cluster, tmp_path: Path) -> None:
    agents, requests = cluster.space("agents"), cluster.space("requests")
    settings = {"settings": {"eventCount": 10_000_000}}
    assert cluster.nodes[0].operator_call("PATCH", f"/spaces/{agents.id}", settings).status == 200
    options = {"api_key": agents.key, "space_id": agents.id, "endpoints": cluster.urls}
    over, full_rate = threading.Event(), threading.Event()
    hold = [sys.executable, "-m", "tests.integration.membership.holder", str(HELD_CLAIMS), str(LEASE_SECONDS)]
    with (
        closing(Program("holder", hold, tmp_path / "holder.log", environ=tree_environ() | agents.environ())) as holder,
        ThreadPoolExecutor() as threads,
        Load(requests, tmp_path / "load", pause_ms=30) as load,
    ):
        eventually(lambda: "holding" in holder.output(), within_seconds=120, what=holder.log_tail)
        # Queue jobs, contended claims, and calls through `once`, a quota, a pool and a budget, all counted exactly.
        traffic = threads.submit(send_traffic_until, options, over.is_set, STALL_SECONDS, full_rate)
        try:
            resize(cluster, load, full_rate)
        finally:
            over.set()
        totals = traffic.result()
        assert holder.terminate() == 0, holder.log_tail()
        recorded = load.finish()

    assert totals.problems == []
    assert all(totals.executed[kind] for kind in ("jobs", "calls", "claims"))
    assert len(cluster.nodes) == 3
    for node in cluster.nodes:
        events = event_counts(agents, node)
        assert [kind for kind in events if kind.endswith(".lapsed")] == []
        assert events["task.succeeded"] == totals.requested["jobs"]
        assert events["once.completed"] == totals.requested["calls"] + totals.requested["quotes"]
        assert events["allowance.consumed"] == totals.requested["calls"]
        assert events["claim.acquired"] == totals.requested["claims"] + HELD_CLAIMS
    check_final_state(cluster, requests, load.scope_id, recorded)
