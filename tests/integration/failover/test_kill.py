"""No acknowledged write is lost when one, two or all three nodes crash under load.

Nodes are killed by SIGKILL during writes, and by failpoints at the moment of a commit.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from chaos.checks.final_state import check_final_state
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.load.processes import Load
from chaos.harness.waiting import eventually

pytestmark = pytest.mark.timeout(600)

Choice = Callable[[Cluster], Sequence[Node]]


def leader(cluster: Cluster) -> Sequence[Node]:
    return [cluster.leader()]


def leader_and_follower(cluster: Cluster) -> Sequence[Node]:
    return [cluster.leader(), cluster.followers()[0]]


def all_nodes(cluster: Cluster) -> Sequence[Node]:
    return cluster.nodes


# No entries are retained before a snapshot, so a node that was down for a while needs the snapshot.
SHORT_LOG = {"log_kept_entries": 0}


@pytest.mark.parametrize(
    ("cluster", "choices"),
    [
        pytest.param(SHORT_LOG, [leader], id="leader"),
        pytest.param({}, [leader_and_follower, Cluster.followers, all_nodes], id="majority", marks=pytest.mark.slow),
    ],
    indirect=["cluster"],
)
def test_acknowledged_writes_survive_kills(
    cluster: Cluster, space: Space, tmp_path: Path, choices: Sequence[Choice]
) -> None:
    with Load(space, tmp_path / "load") as load:
        for choose in choices:
            load.wait_for_more(60)
            victims = choose(cluster)
            for node in victims:
                node.program.kill()
            if len(victims) == 1:
                load.wait_for_more(60)
            cluster.restart(victims)
        load.wait_for_more(60)
        requests = load.finish()
    check_final_state(cluster, space, load.scope_id, requests)


CRASHES = 6
# Each node has a different failpoint and hit count, so they crash singly, together and during elections.
FAILPOINTS = {
    "n1": "journal.before_commit=kill@43",
    "n2": "journal.after_commit=kill@59",
    "n3": "apply.after=kill@71",
}


@pytest.mark.slow
def test_acknowledged_writes_survive_crashes_at_failpoints(cluster: Cluster, space: Space, tmp_path: Path) -> None:
    with Load(space, tmp_path / "load", idle_ms=200) as load:
        for node in cluster.nodes:
            assert node.program.terminate() == 0
            cluster.configure(node, failpoints=[FAILPOINTS[node.id]])
            node.start()
        for _ in range(CRASHES):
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
