"""A leadership transfer either completes without a noticeable pause or is aborted."""

import asyncio

from runstate_cluster.raft.messages import TimeoutNow
from tests.cluster_simulation.harness.cluster import ELECTION_TIMEOUT_MS, SimulatedCluster, simulate
from tests.cluster_simulation.harness.single_node import SingleNode, alone


def test_stopping_leader_transfers_leadership_first() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        for number in range(4):
            leader = await cluster.elected()
            others = [node_id for node_id in cluster.ids if node_id != leader.id]
            writes = [
                asyncio.ensure_future(cluster.write(others[place % 2], b"%d-%d" % (number, place)))
                for place in range(20)
            ]
            begun = cluster.loop.now
            await leader.stop()
            await cluster.elected(among=others)
            await asyncio.gather(*writes)
            assert cluster.loop.now - begun < 0.1
            await leader.start()
            await cluster.until(cluster.settled)
        cluster.check_log()

    simulate(scenario)


def test_pending_writes_on_the_leader_complete_when_it_stops() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        writes = [asyncio.ensure_future(cluster.write(leader.id, b"%d" % number)) for number in range(1200)]
        await asyncio.sleep(0)
        await leader.stop()
        await asyncio.gather(*writes)
        await leader.start()
        await cluster.until(cluster.settled)
        cluster.check_log()

    simulate(scenario)


def test_writes_pause_during_a_transfer_and_resume_when_it_aborts() -> None:
    async def scenario(node: SingleNode) -> None:
        term = await node.lead()
        ended: list[bool] = []
        assert node.core.transfer.begin(node.loop.now, ended.append)
        assert not node.core.transfer.begin(node.loop.now, ended.append)  # one at a time
        node.core.schedule()
        await node.turn()
        asked = [frame for to, frame in node.take() if to == "n2" and isinstance(frame, TimeoutNow)]
        assert [(frame.term, frame.last_index) for frame in asked] == [(term, node.core.state.last_index)]
        last = node.core.state.last_index
        operation = SimulatedCluster.operation(b"x")
        write = asyncio.ensure_future(node.replica.propose(operation, urgent=False, deadline=node.loop.now + 5))
        begun = node.loop.now
        while not ended:
            assert node.core.state.last_index == last
            node.acknowledge("n2")
            await asyncio.sleep(0.01)
        assert ended == [False]
        assert node.loop.now - begun < ELECTION_TIMEOUT_MS[1] / 1000 + 0.1
        await node.turn()
        node.acknowledge("n2")
        assert (await write).index == last + 1
        assert node.core.state.is_leader

    alone(scenario)


def test_timeout_now_waits_for_the_target_to_catch_up() -> None:
    """F10: a transfer neither overrides stickiness nor waits for its target to catch up."""

    async def scenario(node: SingleNode) -> None:
        await node.lead()
        node.core.state.append(b"entry")
        assert node.core.transfer.begin(node.loop.now, lambda _: None)
        node.core.schedule()
        await node.turn()
        assert not [frame for _, frame in node.take() if isinstance(frame, TimeoutNow)]
        node.core.state.consensus.acknowledge("n2", node.core.state.last_index)
        node.core.transfer.step()
        node.core.transfer.step()
        node.wal.sync()
        node.core.outbox.flush()
        assert len([frame for _, frame in node.take() if isinstance(frame, TimeoutNow)]) == 1

    alone(scenario)


def test_transfer_needs_leadership_and_a_responsive_follower() -> None:
    async def scenario(node: SingleNode) -> None:
        assert not node.core.transfer.begin(node.loop.now, lambda _: None)
        await node.lead()
        node.core.replication.progress["n2"].responded_at = float("-inf")
        assert not node.core.transfer.begin(node.loop.now, lambda _: None)

    alone(scenario)


def test_transfer_aborts_when_the_target_disconnects() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.lead()
        ended: list[bool] = []
        assert node.core.transfer.begin(node.loop.now, ended.append)
        node.transport.disconnect("n2")
        await asyncio.sleep(0.06)
        assert ended == [False]
        assert not node.core.proposal_queue.paused
        assert not node.core.transfer.begin(node.loop.now, ended.append)

    alone(scenario)
