"""An operator's transfer request on any node moves leadership, or fails with a reason."""

import asyncio

import pytest

from runstate_cluster.node import TransferRejected, Unavailable
from runstate_cluster.raft.messages import TimeoutNow, TransferFailure, TransferRequest
from tests.cluster_simulation.harness.cluster import SimulatedCluster, SimulatedNode, simulate
from tests.cluster_simulation.harness.single_node import SingleNode, alone

SECONDS = 8.0


async def transfer(
    cluster: SimulatedCluster, asked: SimulatedNode, target: str | None, seconds: float = SECONDS
) -> str:
    return await asked.running.transfer(target, cluster.loop.now + seconds)


def followers(cluster: SimulatedCluster, leader: SimulatedNode) -> list[SimulatedNode]:
    return [node for node in cluster.nodes.values() if node is not leader]


@pytest.mark.parametrize("through", ["the leader", "the target", "the third"])
def test_transfer_to_a_named_member_loses_no_writes(through: str) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        for number in range(3):
            leader = await cluster.elected()
            target, third = followers(cluster, leader)
            asked = {"the leader": leader, "the target": target, "the third": third}[through]
            term = leader.core.state.term
            writes = [
                asyncio.ensure_future(cluster.write(cluster.ids[place % 3], b"%d-%d" % (number, place)))
                for place in range(60)
            ]
            begun = cluster.loop.now
            assert await transfer(cluster, asked, target.id) == target.id
            assert cluster.loop.now - begun < 0.2
            await asyncio.gather(*writes)
            assert (await cluster.elected()) is target
            assert target.core.state.term == term + 1  # one election, in which all nodes voted
        await cluster.until(cluster.settled)
        cluster.check_log()

    simulate(scenario)


def test_default_target_is_the_most_up_to_date_follower() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        behind, further = followers(cluster, leader)
        cluster.network.block(leader.id, behind.id)
        await cluster.write(leader.id, b"x")
        assert await transfer(cluster, leader, None) == further.id

    simulate(scenario)


def test_transfer_to_the_current_leader_changes_nothing() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        term = leader.core.state.term
        for asked in cluster.nodes.values():
            await cluster.until(lambda asked=asked: asked.core.state.leader_id == leader.id)  # type: ignore[misc]
            assert await transfer(cluster, asked, leader.id) == leader.id
        assert leader.core.state.term == term

    simulate(scenario)


def test_transfer_to_a_stopped_member_is_rejected_immediately() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        gone, other = followers(cluster, leader)
        gone.crash()
        await asyncio.sleep(1.0)
        for asked in (leader, other):
            begun = cluster.loop.now
            with pytest.raises(TransferRejected, match=f"{gone.id} is not a voter, or is not currently following"):
                await transfer(cluster, asked, gone.id)
            assert cluster.loop.now - begun < 0.2
        assert leader.core.is_active_leader()
        await cluster.write(other.id, b"x")

    simulate(scenario)


def test_single_node_cluster_rejects_a_transfer() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        with pytest.raises(TransferRejected, match="no other voter"):
            await transfer(cluster, leader, None)

    simulate(scenario, size=1)


def test_aborted_transfer_is_reported_and_writes_resume() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        target, other = followers(cluster, leader)
        await cluster.write(leader.id, b"before")
        await asyncio.sleep(0.1)
        # The target starts an election, but its vote requests are lost.
        deaf = {"request_vote"}
        cluster.network.filters.append(lambda sender, _, message: sender != target.id or message["type"] not in deaf)
        write = None
        for asked in (leader, other):
            wish = asyncio.ensure_future(transfer(cluster, asked, target.id))
            await asyncio.sleep(0.1)
            write = write or asyncio.ensure_future(cluster.write(leader.id, b"meanwhile"))
            with pytest.raises(Unavailable, match=r"in time|became the leader instead"):
                await wish
            await cluster.elected()
            if not leader.core.state.is_leader:
                break  # the target's higher term caused a new election
        assert write is not None
        await write
        await cluster.until(cluster.settled)
        cluster.check_log()

    simulate(scenario)


def test_request_waits_for_a_leader_until_its_deadline() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        one, other = followers(cluster, leader)
        leader.crash()
        other.crash()
        await asyncio.sleep(1.0)
        begun = cluster.loop.now
        with pytest.raises(Unavailable, match="in time"):
            await transfer(cluster, one, other.id, seconds=2.0)
        assert cluster.loop.now - begun < 2.2
        wish = asyncio.ensure_future(transfer(cluster, one, one.id))
        await asyncio.sleep(0.5)
        await other.start()
        assert await wish == one.id

    simulate(scenario)


def test_stopping_fails_a_pending_request() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        one, other = followers(cluster, leader)
        leader.crash()
        other.crash()
        await asyncio.sleep(1.0)
        wish = asyncio.ensure_future(transfer(cluster, one, None))
        await asyncio.sleep(0.1)
        await one.stop()
        with pytest.raises(Unavailable, match="the node is shutting down"):
            await wish

    simulate(scenario)


def test_leader_responds_only_to_failed_requests() -> None:
    async def scenario(node: SingleNode) -> None:
        frame = TransferRequest(1, 5, None)
        answer = await node.answer("n3", frame, TransferFailure)
        assert (answer.number, answer.reason, answer.final) == (5, "n1 is not the leader", False)
        term = await node.lead()
        answer = await node.answer("n3", TransferRequest(term, 6, "n3"), TransferFailure)  # it has never responded
        assert (answer.number, answer.final) == (6, True)
        sent = [frame for _, frame in await node.tell("n3", TransferRequest(term, 7, "n2"))]
        assert any(isinstance(frame, TimeoutNow) for frame in sent)
        assert not any(isinstance(frame, TransferFailure) for frame in sent)
        answer = await node.answer("n3", TransferRequest(term, 8, None), TransferFailure)
        assert (answer.reason, answer.final) == ("a leadership transfer to n2 is already in progress", True)
        node.take()
        undone: list[TransferFailure] = []
        while not undone:
            node.acknowledge("n2")
            await asyncio.sleep(0.01)
            undone = [frame for to, frame in node.take() if to == "n3" and isinstance(frame, TransferFailure)]
        assert [(frame.number, frame.reason, frame.final) for frame in undone] == [
            (7, "n2 did not take over in time; n1 remains the leader", False)
        ]

    alone(scenario)
