"""A node's event loop stalls for 0.4, 3 and 15 seconds while its other threads run, as with a slow disk or a long GC.

The node does not mistake its own stall for a failure of its peers, and no acknowledged write is lost.
"""

from pathlib import Path

import pytest

from chaos.checks.final_state import check_final_state
from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.load.processes import Load
from chaos.harness.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

APART_TURNS = 800  # a few hundred requests
# A leader that stalls for longer than an election timeout is replaced, possibly after a split vote. No other stall may
# cause an election.
ELECTIONS_A_STALL = 3


def stalls(node: Node) -> int:
    return node.program.output().count("failpoint loop.turn: stalling")


def leads(node: Node) -> bool:
    return node.operator_call("POST", "/cluster/transfer", {"nodeId": node.id}).status == 200


def long_turns(nodes: list[Node]) -> int:
    """Count the iterations that were slow enough, on an overloaded machine, to cause an election."""
    return sum(node.program.output().count("a Raft loop iteration took") for node in nodes)


def term(nodes: list[Node]) -> int:
    return max(node.readiness().get("term", 0) for node in nodes)


@pytest.mark.parametrize(("role", "stalls_s"), [("leader", [15]), ("follower", [0.4, 3])], ids=["leader", "follower"])
def test_stall_causes_no_election_storm_or_lost_write(
    cluster: Cluster, space: Space, tmp_path: Path, role: str, stalls_s: list[float]
) -> None:
    victim = cluster.followers()[0]
    assert victim.program.terminate() == 0
    points = [f"loop.turn=stall:{seconds}@{APART_TURNS * (place + 1)}" for place, seconds in enumerate(stalls_s)]
    cluster.configure(victim, failpoints=points)
    cluster.restart([victim])
    others = [node for node in cluster.nodes if node is not victim]
    if role == "leader":  # peers may not have reconnected yet, which fails the transfer
        eventually(lambda: leads(victim), within_seconds=10, what=f"{victim.id} leads")
    with Load(space, tmp_path / "load") as load:
        for number in range(len(stalls_s)):
            before, long_before = term(others), long_turns(cluster.nodes)
            while stalls(victim) <= number:
                load.wait_for_more(20)
            load.wait_for_more(100)
            cluster.wait_ready()
            cluster.leader()
            elections = term(cluster.nodes) - before
            allowed = (ELECTIONS_A_STALL if role == "leader" else 0) + long_turns(cluster.nodes) - long_before
            assert elections <= allowed, victim.program.log_tail()
        requests = load.finish()
    assert victim.alive, victim.program.log_tail()
    # After the longest stall, the data in the node's sockets is discarded.
    assert "this node was paused for 15" in victim.program.output() or 15 not in stalls_s
    assert all(node.alive for node in others)
    check_final_state(cluster, space, load.scope_id, requests)
