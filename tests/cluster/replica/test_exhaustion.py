"""What the leader rejects at each memory pressure of each member."""

import asyncio

import pytest

from runstate_cluster.node import DiskExhausted
from runstate_cluster.runtime.interfaces import MemoryReading, Pressure
from runstate_statemachine.schema.log_entry import encode_operation
from tests.cluster.replica.test_disk_monitor import LOW, others, refuses, urgent
from tests.cluster_simulation.harness.cluster import SimulatedCluster, SimulatedNode, simulate

SUBMIT, DELIVER, OPERATE = "tasks.submit", "tasks.admit", "spaces.create"


async def press(node: SimulatedNode, pressure: Pressure) -> None:
    node.memory.reading = MemoryReading(450 << 20, 512 << 20, pressure, "cgroup memory.max")
    await asyncio.sleep(1.2)


def accepted(leader: SimulatedNode) -> set[str]:
    queue = leader.core.proposal_queue
    return {name for name in (SUBMIT, DELIVER, OPERATE) if not queue.bars(operation(name))}


def operation(name: str) -> bytes:
    return encode_operation(name, "", b"", 0, None, b"{}")


@pytest.mark.parametrize("on_leader", [True, False])
def test_one_full_voter_stops_new_work_through_every_node_until_it_recovers(on_leader: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        full = leader if on_leader else others(cluster, leader)[0]
        await press(full, Pressure.LOW)
        assert (full.running.metrics.memory_low, leader.running.metrics.memory_exhausted) == (1, 0)
        await press(full, Pressure.FULL)
        assert (leader.running.metrics.disk_exhausted, leader.running.metrics.memory_exhausted) == (1, 1)
        assert accepted(leader) == {DELIVER, OPERATE}
        for node in cluster.nodes.values():
            with pytest.raises(DiskExhausted, match=rf"not enough memory: {full.id} uses 450 of 512 MiB \(cgroup"):
                await node.running.propose(operation(SUBMIT), urgent=False, deadline=cluster.loop.now + 8)
            assert (await urgent(cluster, node.id, b"urgent through " + node.id.encode())).status == 201
            assert [one.id for one in node.running.status().members if one.memory] == [full.id]
        await press(full, Pressure.LOW)
        assert accepted(leader) == {SUBMIT, DELIVER, OPERATE}

    simulate(scenario)


def test_deliveries_stop_only_if_the_quorum_needs_a_critical_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        first, second = others(cluster, leader)
        await press(first, Pressure.CRITICAL)
        assert accepted(leader) == {DELIVER, OPERATE}
        await press(second, Pressure.CRITICAL)
        assert accepted(leader) == {OPERATE}
        first.crash()
        await press(second, Pressure.OK)
        assert accepted(leader) == {SUBMIT, DELIVER, OPERATE}
        await press(leader, Pressure.CRITICAL)
        assert accepted(leader) == {OPERATE}

    simulate(scenario)


def test_a_full_disk_takes_precedence_and_exempts_nothing() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        leader.disk.free_bytes = LOW
        await press(leader, Pressure.FULL)
        assert "disk space" in await refuses(cluster, leader.id, b"new")
        assert (accepted(leader), leader.running.metrics.memory_exhausted) == (set(), 0)

    simulate(scenario)
