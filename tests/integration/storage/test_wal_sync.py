"""The leader's background WAL sync with slow, failing and hanging disks, and with crashes during a sync.

No acknowledged write is lost, and no request waits forever.
"""

from pathlib import Path

import pytest

from chaos.checks.final_state import check_final_state
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.load.processes import Load
from chaos.harness.waiting import eventually
from runstate_cluster.runtime.fatal import EXIT_STATUS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

# The first commits sync on the event loop. The leader then detects the slow disk and syncs in the background.
SLOW_DISK = "journal.before_commit=stall:0.01@1-40"
FLUSHES = 10


def flushes(node: Node) -> int:
    """Return the number of background syncs of this process."""
    return node.program.output().count("failpoint journal.flush: stalling")


def await_flushes(cluster: Cluster, more: int = FLUSHES) -> Node:
    """Wait until the current leader has done this many background syncs, and return it."""
    leader = cluster.leader()
    before = flushes(leader)
    eventually(lambda: flushes(leader) >= before + more, within_seconds=60, what=f"flushes behind {leader.id}'s loop")
    return leader


@pytest.mark.parametrize(
    "cluster",
    [{"failpoints": [SLOW_DISK, "journal.flush=stall:0.03@1-100000"], "log_kept_entries": 0}],
    indirect=True,
)
def test_crash_during_background_sync_loses_no_write(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    """A sync is almost always in progress while leaders are killed, paused or stopped, and when all are killed."""
    with Load(space, tmp_path / "load", idle_ms=200) as load:
        leader = await_flushes(cluster)
        leader.program.kill()
        load.wait_for_more(40)
        cluster.restart([leader])

        leader = await_flushes(cluster)
        leader.program.pause()
        cluster.leader([node for node in cluster.nodes if node is not leader], within_seconds=30)
        leader.program.resume()
        cluster.wait_ready()

        leader = await_flushes(cluster)
        assert leader.program.terminate() == 0
        cluster.restart([leader])

        await_flushes(cluster)
        for node in cluster.nodes:
            node.program.kill()
        cluster.restart(cluster.nodes)
        load.wait_for_more(40)
        requests = load.finish()
    check_final_state(cluster, space, load.scope_id, requests)


def with_fault(cluster: Cluster, fault: str) -> Node:
    """Restart a follower with this fault armed for one of its first background syncs."""
    node = cluster.followers()[0]
    assert node.program.terminate() == 0
    cluster.configure(node, failpoints=[SLOW_DISK, f"journal.flush={fault}@30"])
    cluster.restart([node])
    cluster.configure(node)  # the next start has no fault
    return node


def lead(node: Node) -> None:
    asked = {"nodeId": node.id}
    eventually(
        lambda: node.operator_call("POST", "/cluster/transfer", asked).status == 200,
        within_seconds=15,
        what=f"{node.id} leads",
    )


@pytest.mark.parametrize(("fault", "words"), [("fail", "journal: [Errno 5]"), ("stall:3", "stalling for 3 s")])
def test_failed_or_slow_sync_loses_no_write(
    cluster: Cluster, space: Space, tmp_path: Path, fault: str, words: str
) -> None:
    node = with_fault(cluster, fault)
    with Load(space, tmp_path / "load", idle_ms=300) as load:
        lead(node)
        eventually(lambda: words in node.program.output(), within_seconds=60, what=f"{words!r}")
        load.wait_for_more(60)
        if fault == "fail":
            assert node.program.wait(10) == EXIT_STATUS
            cluster.restart([node])
        assert all(one.alive for one in cluster.nodes)
        cluster.wait_ready()
        load.wait_for_more(60)
        requests = load.finish()
    check_final_state(cluster, space, load.scope_id, requests)


def test_hung_sync_stops_the_node_even_during_shutdown(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    node = with_fault(cluster, "hang")
    with Load(space, tmp_path / "load", idle_ms=300) as load:
        lead(node)
        others = [one for one in cluster.nodes if one is not node]
        eventually(lambda: cluster.leader(others) is not node, within_seconds=60, what="its flush hangs")
        assert node.program.terminate() == EXIT_STATUS, "the sync watchdog must have stopped the node"
        assert "a WAL sync has hung for 5 s" in node.program.output()
        load.wait_for_more(60)
        cluster.restart([node])
        requests = load.finish()
    check_final_state(cluster, space, load.scope_id, requests)
