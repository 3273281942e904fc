"""No acknowledged write is lost when one, two or all three nodes crash under load.

Nodes are killed by SIGKILL during writes, and by failpoints at the moment of a commit.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from chaos.checks.final_state import check_final_state
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.committed_log import count_snapshot_installs
from chaos.harness.load.processes import Load
from chaos.harness.waiting import eventually

pytestmark = pytest.mark.timeout(600)

Choice = Callable[[Cluster, int], Sequence[Node]]


def leader(cluster: Cluster, number: int) -> Sequence[Node]:
    return [cluster.leader()]


def follower(cluster: Cluster, number: int) -> Sequence[Node]:
    return [cluster.followers()[number % 2]]


def stale_follower(cluster: Cluster, number: int) -> Sequence[Node]:
    """Keep a follower down until the others have compacted the entries that it needs."""
    return follower(cluster, number)


def leader_and_follower(cluster: Cluster, number: int) -> Sequence[Node]:
    return [cluster.leader(), cluster.followers()[number % 2]]


def followers(cluster: Cluster, number: int) -> Sequence[Node]:
    return cluster.followers()


def everybody(cluster: Cluster, number: int) -> Sequence[Node]:
    return cluster.nodes


# No entries are retained before a snapshot, so a node that was down for a while needs the snapshot.
SHORT_LOG = {"log_kept_entries": 0}


@pytest.mark.parametrize(
    ("cluster", "choices", "times"),
    [
        pytest.param(SHORT_LOG, [leader], 6, id="leader"),
        pytest.param({}, [follower], 2, id="follower", marks=pytest.mark.slow),
        pytest.param(SHORT_LOG, [stale_follower], 3, id="stale follower", marks=pytest.mark.slow),
        pytest.param(SHORT_LOG, [leader_and_follower, followers], 5, id="two", marks=pytest.mark.slow),
        pytest.param({}, [everybody], 5, id="all", marks=pytest.mark.slow),
    ],
    indirect=["cluster"],
)
def test_acknowledged_writes_survive_kills(
    cluster: Cluster, space: Space, tmp_path: Path, choices: Sequence[Choice], times: int
) -> None:
    with Load(space, tmp_path / "load") as load:
        for number in range(times):
            load.wait_for_more(60)
            victims = choices[number % len(choices)](cluster, number)
            for node in victims:
                node.program.kill()
            if len(victims) == 1:
                load.wait_for_more(60)
            if choices == [stale_follower]:
                cluster.wait_for_compaction()
            cluster.restart(victims)
        load.wait_for_more(60)
        requests = load.finish()
    check_final_state(cluster, space, load.scope_id, requests)
    if choices == [stale_follower]:
        assert count_snapshot_installs(cluster) >= times / 2, "inconclusive: too few nodes needed a snapshot"


DEATHS = 15
# Each node has a different failpoint and hit count, so they crash singly, together and during elections.
AT_COMMIT = {
    "n1": "journal.before_commit=kill@83",
    "n2": "journal.after_commit=kill@131",
    "n3": "journal.before_commit=kill@109",
}
# Crash before responding to the caller, between commit and apply, and when sending or receiving a frame.
AT_APPLY = {
    "n1": "apply.after=kill@53,leader.sent=kill@71",
    "n2": "apply.before=kill@67,leader.committed=kill@41",
    "n3": "apply.after=kill@59,leader.begun=kill",
}


@pytest.mark.slow
@pytest.mark.parametrize("points", [AT_COMMIT, AT_APPLY], ids=["commit", "apply"])
def test_acknowledged_writes_survive_crashes_at_failpoints(
    cluster: Cluster, space: Space, tmp_path: Path, points: dict[str, str]
) -> None:
    with Load(space, tmp_path / "load", idle_ms=0) as load:
        for node in cluster.nodes:
            assert node.program.terminate() == 0
            cluster.configure(node, failpoints=points[node.id].split(","))
            node.start()
        for _ in range(DEATHS):
            dead = eventually(
                lambda: [node for node in cluster.nodes if not node.alive],
                within_seconds=30,
                what="the next death at a commit",
            )
            for node in dead:
                assert node.program.status == -9, node.program.log_tail()
                node.start()
        for node in cluster.nodes:
            node.program.kill()
            cluster.configure(node)
            node.start()
        cluster.wait_ready()
        load.wait_for_more(60)
        requests = load.finish()
    check_final_state(cluster, space, load.scope_id, requests)
