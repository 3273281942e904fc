"""A read through any node is linearizable, or fails."""

import asyncio

import pytest

from runstate_cluster.node import Unavailable
from runstate_cluster.raft.messages import AppendEntries, ReadIndex, ReadIndexResponse
from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate
from tests.cluster_simulation.harness.single_node import SingleNode, alone


def read(node: SingleNode, seconds: float = 5.0) -> asyncio.Task[int]:
    return asyncio.ensure_future(node.replica.read(node.loop.now + seconds))


async def follow(node: SingleNode, leader: str = "n2", term: int = 3, commit: int = 2) -> None:
    await node.tell(leader, node.append(term, (1, 1), [(3, b"\x01")], commit=commit))


def questions(node: SingleNode, leader: str) -> list[int]:
    return [frame.number for to, frame in node.take() if to == leader and isinstance(frame, ReadIndex)]


def test_read_needs_a_round_started_after_the_request() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.lead()
        asked_in = node.core.replication.round
        reading = read(node)
        await node.turn()
        assert sum(isinstance(frame, AppendEntries) for _, frame in node.take()) == 2
        node.acknowledge("n2", round=asked_in)
        await node.turn()
        assert not reading.done()
        node.acknowledge("n2", round=asked_in + 1)  # the frame to n2 is the first of the round
        await node.turn()
        assert await reading == node.core.state.applied_index

    alone(scenario)


def test_reads_during_a_round_are_batched_into_the_next() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.lead()
        first = read(node)
        await node.turn()
        later = [read(node) for _ in range(5)]
        await node.turn()
        await node.turn()
        assert node.replica.metrics.read_rounds == 1
        node.acknowledge("n2")
        await node.turn()
        assert first.done()
        assert not any(task.done() for task in later)
        await node.turn()  # an iteration that the Raft loop scheduled itself
        assert node.replica.metrics.read_rounds == 2
        node.acknowledge("n2")
        await node.turn()
        assert all(task.done() for task in later)

    alone(scenario)


def test_follower_batches_reads_and_waits_to_apply_the_read_index() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node, commit=1)
        readers = [read(node) for _ in range(3)]
        await node.turn()
        (number,) = questions(node, "n2")
        await node.tell("n2", ReadIndexResponse(3, number, 2))
        assert not readers[0].done()
        await node.tell("n2", node.append(3, (2, 3), [], commit=2))
        assert [await task for task in readers] == [2, 2, 2]

    alone(scenario)


def test_request_is_resent_after_a_reconnect_timeout_or_leader_change() -> None:
    async def scenario(node: SingleNode) -> None:
        await follow(node)
        reading = read(node)
        await node.turn()
        assert len(questions(node, "n2")) == 1
        node.transport.disconnect("n2")
        node.transport.connect("n2")
        await node.turn()
        assert len(questions(node, "n2")) == 1
        for _ in range(6):  # a response may be lost in other ways
            await asyncio.sleep(0.1)
            node.give("n2", node.append(3, (2, 3), [], commit=2))
        node.core.schedule()
        await node.turn()
        assert len(questions(node, "n2")) == 1
        node.give("n3", node.append(4, (2, 3), [(4, b"\x01")], commit=2))
        node.core.schedule()
        await node.turn()
        (number,) = questions(node, "n3")
        await node.tell("n3", ReadIndexResponse(4, number, 2))
        assert await reading == 2

    alone(scenario)


def test_ignores_a_response_to_a_request_from_before_a_restart() -> None:
    """The leader held the old request until a quorum confirmed it, and a write may have completed since."""

    async def scenario(node: SingleNode) -> None:
        await follow(node)
        with pytest.raises(Unavailable):
            await read(node, 0.1)
        (old,) = questions(node, "n2")
        await node.restart()
        await node.tell("n2", node.append(3, (2, 3), [], commit=2))
        reading = read(node)
        await node.turn()
        (number,) = questions(node, "n2")
        await node.tell("n2", ReadIndexResponse(3, old, 2))
        await node.turn()
        assert not reading.done()
        await node.tell("n2", ReadIndexResponse(3, number, 2))
        assert await reading == 2

    alone(scenario)


def test_non_leader_rejects_read_index_requests() -> None:
    async def scenario(node: SingleNode) -> None:
        answer = await node.answer("n3", ReadIndex(1, 7), ReadIndexResponse)
        assert (answer.number, answer.index) == (7, 0)
        term = await node.lead()
        assert (await node.answer("n3", ReadIndex(term - 1, 8), ReadIndexResponse)).index == 0
        assert [f for _, f in await node.tell("n3", ReadIndex(term, 9)) if isinstance(f, ReadIndexResponse)] == []
        sent = await node.tell("n2", node.append(term + 1, (2, term), [], commit=2))
        assert ("n3", ReadIndexResponse(term, 9, 0)) in sent

    alone(scenario)


def test_a_read_without_a_leader_ends_at_its_deadline() -> None:
    async def scenario(node: SingleNode) -> None:
        begun = node.loop.now
        with pytest.raises(Unavailable):
            await read(node, 1.0)
        assert 1.0 <= node.loop.now - begun < 1.1

    alone(scenario)


def test_reads_on_every_node_see_earlier_writes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        for number in range(60):
            await cluster.write(cluster.rng.choice(cluster.ids), b"w%d" % number)
            await asyncio.gather(*(cluster.read(node_id) for node_id in cluster.ids))

    simulate(scenario)
