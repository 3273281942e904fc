"""Leader state is discarded on step-down, and a new leader's clocks continue from the log."""

import asyncio

from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate
from tests.cluster_simulation.harness.single_node import SingleNode, alone, command


def test_lease_time_resumes_from_the_last_entry_even_if_unapplied() -> None:
    async def scenario(node: SingleNode) -> None:
        entries = [(3, command("applied", 4_000)), (3, command("not yet", 9_000)), (3, b"\x01")]
        await node.tell("n2", node.append(3, (1, 1), entries, commit=2))
        assert node.replica.machine.lease_now_ms == 4_000
        await node.lead()
        assert node.core.lease_clock.stamp(node.loop.now) == 9_000
        assert node.replica.machine.lease_now_ms == 9_000

    alone(scenario)


def test_step_down_discards_leader_state() -> None:
    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        node.core.proposal_queue.paused = True
        assert node.core.replication.progress["n2"].match_index > 0
        await node.tell("n2", node.append(term + 1, (2, term), [], commit=2))
        assert node.core.replication.progress == {}
        assert not node.core.proposal_queue.paused
        assert node.core.proposal_queue.is_idle
        node.core.election.deadline = 0.0
        later = await node.lead()
        assert later > term + 1
        assert node.core.replication.progress["n3"].match_index == 0

    alone(scenario)


def test_lease_time_stops_while_all_nodes_are_paused() -> None:
    """No client could renew during the pause, whichever node leads afterwards."""

    async def scenario(cluster: SimulatedCluster) -> None:
        for number in range(5):
            await cluster.elected()
            before = (await cluster.write("n1", b"before-%d" % number)).index
            lease_ms = cluster["n1"].running.machine.lease_now_ms
            begun = cluster.loop.now
            for node_id in cluster.ids:
                cluster[node_id].sleep(30.0)
            await asyncio.sleep(30.0)
            await cluster.elected()
            assert (await cluster.write("n1", b"after-%d" % number)).index > before
            awake_ms = 1000 * (cluster.loop.now - begun - 30.0)
            assert cluster["n1"].running.machine.lease_now_ms - lease_ms <= awake_ms

    simulate(scenario)
