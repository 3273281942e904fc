"""A leader with a busy event loop repeats its heartbeats, unless it cannot serve."""

import asyncio

import pytest

from runstate_cluster.node import Unavailable
from runstate_cluster.replica.keep_alive import STALLED_TIMEOUTS
from tests.cluster.replica.test_sync_policy import busy, give_up
from tests.cluster_simulation.harness.cluster import ELECTION_TIMEOUT_MS, simulate
from tests.cluster_simulation.harness.single_node import alone

MIN_TIMEOUT_S = ELECTION_TIMEOUT_MS[0] / 1000
MAX_TIMEOUT_S = ELECTION_TIMEOUT_MS[1] / 1000


def repeated_after(node, seconds):
    """Spend the time inside one pass of the event loop, and return the frames that the node then repeats."""
    node.take()
    node.loop.now += seconds
    node.replica.keep_alive()
    return [frame for _, frame in node.take()]


def test_leader_keeps_its_term_through_passes_longer_than_the_election_timeout():
    async def scenario(cluster):
        leader = await cluster.elected()
        term = leader.core.state.term
        for number in range(5):
            await cluster.write(leader.id, b"w%d" % number)
            leader.run_long_pass(3 * MAX_TIMEOUT_S)
            await asyncio.sleep(4 * MAX_TIMEOUT_S)
        assert leader.core.is_active_leader()
        assert {node.core.state.term for node in cluster.alive} == {term}

    simulate(scenario)


def test_leader_whose_pass_does_not_end_is_replaced():
    async def scenario(cluster):
        leader = await cluster.elected()
        leader.run_long_pass(60)
        others = [node_id for node_id in cluster.ids if node_id != leader.id]
        assert await cluster.elected(others, seconds=(STALLED_TIMEOUTS + 3) * MAX_TIMEOUT_S) is not leader

    simulate(scenario)


def test_leader_that_iterates_but_commits_nothing_repeats_nothing():
    async def scenario(node):
        calls = await busy(node)
        node.syncs.behind = False
        node.syncs.finish()
        for _ in range(4 * STALLED_TIMEOUTS):
            node.acknowledge("n2", node.core.state.commit_index)
            await asyncio.sleep(MAX_TIMEOUT_S / 4)
        assert repeated_after(node, MIN_TIMEOUT_S) == []
        assert node.core.state.is_leader
        give_up(calls)

    alone(scenario)


def test_heartbeats_are_repeated_only_once_the_disk_has_finished():
    async def scenario(node):
        calls = await busy(node)
        assert repeated_after(node, MIN_TIMEOUT_S) == []
        node.syncs.flushed = True
        assert [frame.entries for frame in repeated_after(node, 0)] == [[], []]
        give_up(calls)

    alone(scenario)


def test_heartbeats_are_repeated_only_when_an_election_is_near():
    async def scenario(node):
        await node.lead()
        assert [len(repeated_after(node, 0.4 * MIN_TIMEOUT_S)) for _ in range(4)] == [0, 2, 0, 2]
        node.replica.crash()
        assert repeated_after(node, MIN_TIMEOUT_S) == []

    alone(scenario)


def test_repeated_heartbeat_advances_wall_time_but_not_lease_time():
    async def scenario(node):
        await node.lead()
        first, _ = repeated_after(node, 1)
        second, _ = repeated_after(node, 1)
        assert second.lease_now_ms == first.lease_now_ms
        assert second.wall_now_ms - first.wall_now_ms == pytest.approx(1000, abs=5)

    alone(scenario)


def test_response_to_a_repeated_heartbeat_confirms_no_read():
    """The leader reads those responses only after its long pass, when another leader has accepted a write."""

    async def scenario(cluster):
        old = await cluster.elected()
        await cluster.until(cluster.settled)
        old.run_long_pass(5)
        await asyncio.sleep(1)
        cluster.network.isolate(old.id)
        new = await cluster.elected([node_id for node_id in cluster.ids if node_id != old.id])
        await cluster.write(new.id, b"unknown to the old leader")
        with pytest.raises(Unavailable):
            await cluster.read(old.id)

    simulate(scenario)
