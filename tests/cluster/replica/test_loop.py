"""The steps of a Raft loop iteration, their order and their metrics."""

import asyncio

import pytest

from runstate_cluster.raft.messages import AppendEntries, RequestVote
from runstate_cluster.raft.replication import COMMIT_NOTICE_DELAY_S
from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate
from tests.cluster_simulation.harness.single_node import SingleNode, alone, command


def test_ignores_input_after_close() -> None:
    async def scenario(node: SingleNode) -> None:
        node.core.close()
        node.give("n2", RequestVote(9, 9, 9, 1002, 0))
        node.transport.connect("n2")
        node.transport.disconnect("n2")
        await asyncio.sleep(5)
        assert node.take() == []
        assert node.core.state.term == 1

    alone(scenario)


def test_counts_long_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(node: SingleNode) -> None:
        sync = node.wal.sync

        def slow() -> None:
            node.loop.now += 0.2
            sync()

        monkeypatch.setattr(node.wal, "sync", slow)
        await node.tell("n2", node.append(3, (1, 1), [(3, command("x"))]))
        assert node.replica.metrics.long_turns == 1

    alone(scenario)


def test_commit_index_is_sent_alone_after_a_short_delay() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.lead()
        node.acknowledge("n3")
        await node.turn()
        node.take()
        waiting = [
            asyncio.ensure_future(
                node.replica.propose(SimulatedCluster.operation(b"x"), urgent=False, deadline=node.loop.now + 5)
            )
        ]
        await node.turn()
        node.take()
        index = node.core.state.last_index
        await asyncio.sleep(
            2 * COMMIT_NOTICE_DELAY_S
        )  # even after an idle period, the response precedes the commit notification
        node.acknowledge("n2")
        await node.turn()
        assert [frame for to, frame in node.take() if to == "n3" and isinstance(frame, AppendEntries)] == []
        await asyncio.sleep(2 * COMMIT_NOTICE_DELAY_S)
        news = [frame for to, frame in node.take() if to == "n3" and isinstance(frame, AppendEntries)]
        assert [(frame.quiet, frame.commit_index, frame.entries) for frame in news] == [(True, index, [])]
        await asyncio.gather(*waiting)

    alone(scenario)


def test_metrics_reflect_the_raft_state() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        for number in range(5):
            await cluster.write(leader.id, b"w%d" % number)
        await cluster.until(cluster.settled)
        await asyncio.sleep(0.1)
        metrics = leader.running.metrics
        assert (metrics.is_leader, metrics.term, metrics.elections, metrics.leaderships) == (1, 2, 1, 1)
        assert metrics.commit_index == metrics.applied_index == metrics.last_index == 7
        assert metrics.follower_lag == {node_id: 0 for node_id in cluster.ids if node_id != leader.id}
        assert (metrics.entries_proposed, metrics.operations_proposed, metrics.operations_applied) == (5, 5, 6)
        assert metrics.commit_seconds.count == 5
        assert metrics.syncs == metrics.sync_seconds.count > 5
        assert (metrics.operations_waiting, metrics.operations_pending) == (0, 0)

    simulate(scenario)
