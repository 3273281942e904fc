"""`Replica`, through the interface that the HTTP layer uses."""

import asyncio

import pytest

from runstate_cluster.node import Replica, Unavailable
from runstate_cluster.raft.state import Role
from runstate_statemachine.machine import ApplyResult
from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate
from tests.cluster_simulation.harness.single_node import SingleNode, alone


def test_status_reports_the_leader_and_member_progress() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        await cluster.write(leader.id, b"x")
        await cluster.until(cluster.settled)
        await asyncio.sleep(2.5)  # until disk usage has reached the leader and been sent back to all
        for node in cluster.nodes.values():
            status = node.running.status()
            assert status.node_id == node.id
            assert status.role == ("leader" if node is leader else "follower")
            assert (status.leader_id, status.leader_url) == (leader.id, f"http://{leader.id}.test")
            assert (status.term, status.commit_index, status.applied_index, status.last_index) == (2, 3, 3, 3)
            assert [member.id for member in status.members] == cluster.ids
            assert [member.connected for member in status.members] == [True] * 3
            assert [member.match_index for member in status.members] == [3] * 3
            assert [member.lag for member in status.members] == [0] * 3
            free = [cluster[member.id].disk.free_bytes for member in status.members]
            assert [member.free_bytes for member in status.members] == free
            assert [abs(member.clock_offset_ms or 0) < 20 for member in status.members] == [True] * 3

    simulate(scenario)


def test_every_node_reports_member_clock_offsets() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        wrong = next(node for node in cluster.nodes.values() if node is not leader)
        wrong.clocks.skew_ms = -3_600_000
        await asyncio.sleep(2.5)
        for node in cluster.nodes.values():
            offsets_ms = {member.id: member.clock_offset_ms or 0 for member in node.running.status().members}
            assert abs(offsets_ms.pop(wrong.id) + 3_600_000) < 20
            assert all(abs(offset_ms) < 20 for offset_ms in offsets_ms.values())
            gauged = node.running.metrics.member_clock_offset_seconds
            assert sorted(gauged) == (cluster.ids if node is leader else [])
        assert leader.running.metrics.member_clock_offset_seconds[wrong.id] == pytest.approx(-3_600, abs=0.02)

    simulate(scenario)


def test_incarnations_come_from_current_connections() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        replica = cluster["n1"].running
        assert [replica.incarnation_of(node_id) for node_id in cluster.ids] == [1000, 1001, 1002]
        cluster["n3"].crash()
        await asyncio.sleep(0.1)
        assert replica.incarnation_of("n3") is None
        cluster["n3"].incarnation = 4711
        await cluster["n3"].start()
        await asyncio.sleep(0.1)
        assert replica.incarnation_of("n3") == 4711

    simulate(scenario)


def test_unstarted_node_has_a_status_and_holds_requests() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        replica = Replica(cluster.config("n1"))
        assert not replica.ready
        assert replica.status().role == "follower"
        assert replica.status().members == []
        assert replica.lease_now_ms() == 0
        with pytest.raises(Unavailable):
            await replica.propose(b"x", urgent=False, deadline=cluster.loop.now + 0.5)
        reading = asyncio.ensure_future(replica.read(cluster.loop.now + 5))
        await asyncio.sleep(0.1)
        assert not reading.done()
        reading.cancel()
        await replica.stop(1.0)

    simulate(scenario, start=False)


def test_requests_made_before_startup_are_served() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = cluster["n1"]
        starting = asyncio.ensure_future(cluster.start())
        await asyncio.sleep(0)
        assert (await cluster.write(node.id, b"x")).status == 201
        await starting

    simulate(scenario, start=False)


def test_ready_requires_a_leader_and_the_committed_entries() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        assert not any(node.running.ready for node in cluster.nodes.values())
        leader = await cluster.elected()
        await cluster.until(lambda: all(node.running.ready for node in cluster.nodes.values()))
        late = next(node for node in cluster.nodes.values() if node is not leader)
        late.crash()
        for number in range(50):
            await cluster.write(leader.id, b"w%d" % number)
        committed = leader.core.state.commit_index
        await late.start()
        await cluster.until(lambda: late.running.ready)
        assert late.core.state.applied_index >= committed
        cluster.network.isolate(late.id)
        await cluster.until(lambda: not late.running.ready)

    simulate(scenario)


def test_subscribers_see_every_entry_once_and_in_order_with_the_state_applied() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = cluster["n2"]
        seen: list[tuple[int, int]] = []

        def applied(index: int, applied: ApplyResult) -> None:
            assert node.running.machine.index == index
            seen.append((index, len(applied.outcomes)))

        node.running.subscribe(applied)
        for number in range(10):
            await cluster.write(node.id, b"w%d" % number)
        assert [index for index, _ in seen] == sorted({index for index, _ in seen})
        assert sum(count for _, count in seen) == 10

    simulate(scenario)


def test_a_restart_replays_the_log_to_the_same_state() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        for number in range(200):
            await cluster.write("n1", b"w%d" % number)
        await cluster.until(cluster.settled)
        chain = cluster["n1"].running.machine.chain
        index = cluster["n1"].running.machine.index
        for node in cluster.nodes.values():
            node.crash()
        await cluster["n1"].start()
        assert cluster["n1"].core.state.role is Role.FOLLOWER
        await cluster.until(lambda: cluster["n1"].running.machine.index >= index - 1)  # the hint may lag behind
        await cluster["n2"].start()
        await cluster.elected()
        await cluster.until(lambda: cluster["n1"].running.machine.index >= index)
        assert cluster["n1"].running.machine.chain == chain

    simulate(scenario)


def test_lease_time_agrees_on_all_nodes_and_survives_a_leader_change() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        await asyncio.sleep(6)
        known = [node.running.lease_now_ms() for node in cluster.nodes.values()]
        assert max(known) - min(known) < 100
        assert 4_500 < min(known) < 5_500
        leader.crash()
        new = await cluster.elected()
        assert -60 <= new.running.lease_now_ms() - max(known) < 700
        standing = new.running.lease_now_ms()
        await asyncio.sleep(0.9)
        assert new.running.lease_now_ms() == standing
        await asyncio.sleep(2)
        assert new.running.lease_now_ms() > standing + 1_500

    simulate(scenario)


def test_wall_time_in_the_log_follows_the_majority_over_changes_of_leader() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster["n1"].clocks.skew_ms = 75 * 365 * 86_400_000
        for number in range(6):
            leader = await cluster.elected()
            while leader.core.wall_clock.alarm:  # until two correct clocks have reported
                await asyncio.sleep(0.001)
            await cluster.write(leader.id, b"w%d" % number)
            true_ms = cluster["n2"].clocks.wall_ms()
            assert abs(leader.running.machine.wall_now_ms - true_ms) < 2_000
            leader.crash()
            await cluster.elected()
            await leader.start()

    simulate(scenario)


@pytest.mark.slow
def test_read_time_advances_on_every_node_without_writes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster["n2"].clocks.skew_ms = -3_600_000
        leader = await cluster.elected()
        await cluster.write(leader.id, b"w")
        written_ms = leader.running.machine.wall_now_ms
        await asyncio.sleep(30)
        told = [node.running.machine.view("", b"").read_now_ms for node in cluster.nodes.values()]
        assert max(told) - min(told) < 200
        true_ms = cluster["n1"].clocks.wall_ms()
        assert abs(told[0] - true_ms) < 500
        assert all(node.running.machine.wall_now_ms - written_ms < 5_000 for node in cluster.nodes.values())

    simulate(scenario)


def test_every_node_stops_in_bounded_time_also_without_a_majority() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        for node in cluster.nodes.values():
            begun = cluster.loop.now
            await node.stop()
            assert cluster.loop.now - begun < 2.1

    simulate(scenario)


def test_stopped_node_rejects_requests_immediately() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.replica.stop(0.0)
        assert not node.replica.ready
        for call in (node.replica.read(node.loop.now + 5), node.replica.propose(b"x", urgent=False, deadline=9e9)):
            with pytest.raises(Unavailable):
                await call

    alone(scenario)
