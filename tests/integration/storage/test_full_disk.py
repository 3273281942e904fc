"""Full disks on real nodes, each with its own small filesystem.

When space is low, new work is rejected but renewals and releases succeed. A node with no space exits, and no
acknowledged write is lost.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from chaos.checks.final_state import check_final_state
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.load.processes import Load
from chaos.harness.tmpfs import MIB, clear, fill
from chaos.harness.waiting import eventually
from tests.small_disk import needs_root, small_disk

DISK_MIB = 160
LOW, BALLAST, STOP, SIZE = 64, 40, 20, 16
MARKS = {"disk_low_mib": LOW, "disk_ballast_mib": BALLAST, "disk_stop_mib": STOP, "ballast_size_mib": SIZE}
ENDED = 70  # exit status of a fatal error or a failed start
WITHIN_S = 15

pytestmark = [pytest.mark.slow, needs_root, pytest.mark.timeout(600)]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes, each with its data directory on a small separate file system."""
    with contextlib.ExitStack() as disks, Cluster(tmp_path / "cluster", options=MARKS) as cluster:
        for node in cluster.nodes:
            disks.enter_context(small_disk(node.data, DISK_MIB * MIB))
        try:
            yield cluster.start()
        finally:
            cluster.close()


def claim(scope: str, key: str, seconds: int = 60) -> dict[str, Any]:
    return {"key": key, "scopeId": scope, "holder": "h", "holderSession": "s", "leaseSeconds": seconds}


def exhausted(space: Space, node: Node, scope: str, key: str) -> bool:
    reply = space.call(node, "POST", "/claims", claim(scope, key))
    assert reply.code in ("", "CLAIM_HELD", "RESOURCE_EXHAUSTED"), reply
    return reply.code == "RESOURCE_EXHAUSTED"


def held_by_all(space: Space, scope: str, key: str) -> set[tuple[str, int]]:
    shown = [space.do(node, "GET", f"/claims?scopeId={scope}&key={key}")["claims"][0] for node in space.cluster.nodes]
    return {(one["state"], one["generation"]) for one in shown}


def test_low_disk_rejects_new_work_but_serves_existing_leases(cluster: Cluster, space: Space) -> None:
    leader = cluster.leader()
    scope = space.do(leader, "PUT", "/runs/full", {})["id"]
    held = {key: space.do(leader, "POST", "/claims", claim(scope, key))["token"] for key in ("kept", "given-back")}
    space.do(leader, "POST", "/claims", claim(scope, "lapses", seconds=3))
    fill(leader.data, (LOW + BALLAST) // 2 * MIB)
    eventually(lambda: exhausted(space, leader, scope, "new"), within_seconds=WITHIN_S, what="new work is refused")
    for node in cluster.nodes:
        refused = space.call(node, "POST", "/claims", claim(scope, f"at {node.id}"))
        assert refused.status == 507
        assert f"{leader.id} has" in refused.body["error"]["message"]
        assert f"below {LOW} MiB" in refused.body["error"]["message"]
        space.do(node, "POST", "/claims/kept/renew", {"token": held["kept"]})
        space.do(node, "GET", f"/scopes/{scope}")
    space.do(cluster.followers()[0], "POST", "/claims/given-back/release", {"token": held["given-back"]})
    eventually(  # the leader proposes this without a client request
        lambda: held_by_all(space, scope, "lapses") == {("LAPSED", 1)}, within_seconds=WITHIN_S, what="due work goes on"
    )
    assert leader.metric("runstate_raft_disk_exhausted") == 1
    assert (
        leader.metric("runstate_raft_disk_free_bytes") < LOW * MIB == leader.metric("runstate_raft_disk_low_mark_bytes")
    )
    for node in cluster.nodes:  # each node reports all disks
        view = node.operator_call("GET", "/cluster").body
        assert f"{leader.id} has" in view["refusesNewWork"]
        known = {one["id"]: one["freeBytes"] for one in view["members"]}
        assert [name for name, free in known.items() if free < LOW * MIB] == [leader.id]
    clear(leader.data)
    eventually(lambda: not exhausted(space, leader, scope, "new"), within_seconds=WITHIN_S, what="there is room again")
    assert held_by_all(space, scope, "kept") == {("HELD", 1)}
    for node in cluster.nodes:
        eventually(
            lambda node=node: node.operator_call("GET", "/cluster").body["refusesNewWork"] is None,
            within_seconds=WITHIN_S,
            what=f"{node.id} knows of it",
        )


def test_ballast_is_allocated_released_and_recreated(cluster: Cluster, space: Space) -> None:
    leader = cluster.leader()
    ballast = leader.data / "ballast"
    assert ballast.stat().st_size == SIZE * MIB
    assert ballast.stat().st_blocks * 512 >= SIZE * MIB
    scope = space.do(leader, "PUT", "/runs/full", {})["id"]
    token = {"token": space.do(leader, "POST", "/claims", claim(scope, "kept"))["token"]}
    fill(leader.data, (BALLAST + STOP) // 2 * MIB)
    eventually(lambda: not ballast.exists(), within_seconds=WITHIN_S, what="the ballast is given up")
    assert exhausted(space, leader, scope, "new")
    space.do(leader, "POST", "/claims/kept/renew", token)
    clear(leader.data)
    eventually(ballast.exists, within_seconds=WITHIN_S, what="the ballast is there again")
    assert not exhausted(space, leader, scope, "new")


def test_full_follower_exits_without_blocking_writes(cluster: Cluster, space: Space) -> None:
    leader, (full, other) = cluster.leader(), cluster.followers()
    scope = space.do(leader, "PUT", "/runs/full", {})["id"]
    fill(full.data, 0)
    assert full.program.wait(WITHIN_S) == ENDED
    assert "free some space" in full.program.output().lower()
    assert not exhausted(space, other, scope, "new")
    clear(full.data)
    cluster.restart([full])
    assert held_by_all(space, scope, "new") == {("HELD", 1)}


def test_full_leader_exits_and_loses_no_acknowledged_write(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    with Load(space, tmp_path / "load") as load:
        load.wait_for_more(100)
        full = cluster.leader()
        fill(full.data, 0)
        assert full.program.wait(WITHIN_S) == ENDED
        assert "free some space" in full.program.output().lower()
        load.wait_for_more(100)  # the other two keep serving
        full.start()  # without free space, startup fails with a reason
        assert full.program.wait(WITHIN_S) == ENDED
        assert "a node does not start below" in full.program.output()
        clear(full.data)
        cluster.restart([full])
        load.wait_for_more(100)
        requests = load.finish()
    check_final_state(cluster, space, load.scope_id, requests, tolerated=("RESOURCE_EXHAUSTED",))
