"""What happens below each disk space threshold. Rejected operations never reach the log."""

import asyncio
import logging
import random
from pathlib import Path

import pytest

from runstate_cluster.node import DiskExhausted
from runstate_cluster.replica.disk_monitor import MIB, POLL_S, DiskThresholds, LocalDisk, NoDiskSpace, prepare_disk
from runstate_statemachine.machine import Outcome
from tests.cluster_simulation.harness.cluster import SimulatedCluster, SimulatedNode, attempt, simulate
from tests.cluster_simulation.harness.disk import Disk, SimulatedSpace

pytestmark = pytest.mark.slow

MARKS = DiskThresholds(1024 * MIB, 512 * MIB, 256 * MIB, 256 * MIB)  # the defaults
PLENTY, LOW = 1 << 40, 1000 * MIB
SEEDS = range(1, 5)


async def urgent(cluster: SimulatedCluster, node_id: str, name: bytes) -> Outcome:
    replica = cluster[node_id].running
    return await replica.propose(cluster.operation(name), urgent=True, deadline=cluster.loop.now + 8)


async def refuses(cluster: SimulatedCluster, node_id: str, name: bytes) -> str:
    """Check that this node rejects new work immediately, and return the reason."""
    began = cluster.loop.now
    with pytest.raises(DiskExhausted) as refused:
        await cluster.write(node_id, name)
    assert cluster.loop.now - began < 0.1
    return str(refused.value)


def others(cluster: SimulatedCluster, *nodes: SimulatedNode) -> list[SimulatedNode]:
    return [node for node in cluster.nodes.values() if node not in nodes]


def test_low_leader_disk_rejects_all_but_urgent_writes_on_every_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        await cluster.write(leader.id, b"before")
        leader.disk.free_bytes = LOW
        await asyncio.sleep(POLL_S + 0.1)
        for node_id in cluster.ids:
            said = await refuses(cluster, node_id, b"new through " + node_id.encode())
            assert f"{leader.id} has 1000 MiB" in said
            assert "below 1024 MiB" in said
            assert (await urgent(cluster, node_id, b"urgent through " + node_id.encode())).status == 201
        assert leader.running.metrics.disk_exhausted == 1
        assert sum(node.running.metrics.operations_exhausted for node in cluster.nodes.values()) == 3
        leader.disk.free_bytes = PLENTY
        await asyncio.sleep(POLL_S + 0.1)
        assert leader.running.metrics.disk_exhausted == 0
        await cluster.write(leader.id, b"after")
        await cluster.until(cluster.settled)
        cluster.check_log()

    simulate(scenario)


def test_due_work_is_done_although_the_disk_is_low() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        leader.disk.free_bytes = LOW
        await asyncio.sleep(POLL_S + 0.1)
        proposed = leader.running.metrics.entries_proposed
        leader.core.proposal_queue.append_empty()  # as the deadline proposer does
        leader.core.schedule()
        await cluster.until(lambda: leader.core.state.commit_index == leader.core.state.last_index)
        assert leader.running.metrics.entries_proposed == proposed + 1

    simulate(scenario)


def test_one_low_follower_does_not_block_writes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        low, _ = others(cluster, leader)
        low.disk.free_bytes = LOW
        await asyncio.sleep(POLL_S + 0.1)
        assert leader.core.replication.free_bytes()[low.id] == LOW  # the leader knows about the low disk,
        await cluster.write(low.id, b"x")  # but still accepts writes

    simulate(scenario)


def test_rejects_writes_when_the_quorum_needs_a_low_disk() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        low, other = others(cluster, leader)
        low.disk.free_bytes = LOW
        await asyncio.sleep(POLL_S + 0.1)
        other.crash()
        await asyncio.sleep(0.7)  # no report reaches the leader for an election timeout
        assert f"{low.id} has 1000 MiB" in await refuses(cluster, leader.id, b"one is gone")
        assert (await urgent(cluster, leader.id, b"urgent")).status == 201
        await other.start()
        await cluster.until(lambda: leader.core.proposal_queue.exhausted is None)
        await cluster.write(leader.id, b"it is back")
        other.disk.free_bytes = LOW
        await asyncio.sleep(POLL_S + 0.2)
        said = await refuses(cluster, low.id, b"both are low")
        assert f"{low.id} has 1000 MiB" in said
        assert f"{other.id} has 1000 MiB" in said
        low.disk.free_bytes = PLENTY
        await asyncio.sleep(POLL_S + 0.2)
        await cluster.write(low.id, b"one is enough")
        await cluster.until(cluster.settled)
        cluster.check_log()

    simulate(scenario)


def test_new_leader_waits_for_disk_reports_before_rejecting_writes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        low, other = others(cluster, leader)
        low.disk.free_bytes = LOW
        await asyncio.sleep(POLL_S + 0.1)
        # The low node reports first, and the others have an election timeout to report.
        cluster.network.block(other.id, leader.id)
        cluster.network.block(leader.id, other.id)
        led_since = cluster.loop.now
        leader.core.disk_monitor._leader_since = (leader.core.state.term, led_since)
        while cluster.loop.now < led_since + 0.5:
            assert leader.core.proposal_queue.exhausted is None
            await asyncio.sleep(0.01)

    simulate(scenario)


def test_ballast_is_released_and_recreated_with_free_space(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await cluster.elected()
        await cluster.until(lambda: node.disk.ballast_bytes == MARKS.size)
        node.disk.free_bytes = MARKS.ballast - 1
        await asyncio.sleep(POLL_S + 0.1)
        assert (node.disk.ballast_bytes, node.disk.free_bytes) == (0, MARKS.ballast - 1 + MARKS.size)
        assert node.running.metrics.disk_ballast == 0
        assert "deleting the ballast file" in caplog.text
        node.disk.free_bytes = MARKS.low + MARKS.size - 1  # with a ballast it would be low again
        await asyncio.sleep(70)
        assert node.disk.ballast_bytes == 0
        node.disk.free_bytes = MARKS.low + MARKS.size
        await asyncio.sleep(70)
        assert (node.disk.ballast_bytes, node.disk.free_bytes) == (MARKS.size, MARKS.low)
        assert node.running.metrics.disk_ballast == 1

    with caplog.at_level(logging.WARNING):
        simulate(scenario, size=1, slowdown=2)


def test_node_stops_below_the_stop_threshold_without_data_loss() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        full = await cluster.elected()
        await cluster.write(full.id, b"acknowledged")
        cluster.may_end.add(full.id)
        full.disk.free_bytes = 0
        await asyncio.sleep(POLL_S + 0.1)
        assert full.running.metrics.disk_ballast == 0  # the ballast was deleted first, which freed some space
        full.disk.free_bytes = MARKS.stop - 1
        await cluster.until(lambda: full.replica is None)
        assert full.ended is not None
        assert "255 MiB free, less than 256 (disk_stop_mib)" in full.ended
        leader = await cluster.elected(among=[node.id for node in others(cluster, full)])
        await cluster.write(leader.id, b"without it")
        full.disk.free_bytes = PLENTY
        await full.start()
        await cluster.until(cluster.settled)
        cluster.check_log()

    simulate(scenario)


@pytest.mark.parametrize("seed", SEEDS)
def test_rejected_writes_are_never_applied_despite_reconnects(seed: int) -> None:
    """Proposals are resent after a connection breaks, including rejected ones."""

    async def scenario(cluster: SimulatedCluster) -> None:
        rng = random.Random(seed)
        await cluster.elected()
        writes: list[asyncio.Task[Outcome | None]] = []
        for number in range(400):
            name = b"w%d" % number
            writes.append(asyncio.ensure_future(attempt(cluster.write(rng.choice(cluster.ids), name))))
            await asyncio.sleep(rng.uniform(0.0, 0.03))
            if number % 50 == 25:
                low = rng.sample(cluster.ids, rng.choice((1, 2)))
                for node in cluster.nodes.values():
                    node.disk.free_bytes = LOW if node.id in low else PLENTY
            if rng.random() < 0.1:
                a, b = rng.sample(cluster.ids, 2)
                cluster.network.break_link(a, b)
        for node in cluster.nodes.values():
            node.disk.free_bytes = PLENTY
        await asyncio.gather(*writes)
        await cluster.until(cluster.settled)
        cluster.check_log()
        assert cluster.refused
        assert cluster.acknowledged

    simulate(scenario, seed)


# ---------------------------------------------------------------------- a real disk


def test_ballast_is_fully_allocated_or_absent(tmp_path: Path) -> None:
    disk = LocalDisk(tmp_path, 3 * MIB)
    assert not disk.has_ballast
    disk.make_ballast()
    ballast = tmp_path / "ballast"
    assert disk.has_ballast
    assert ballast.stat().st_blocks * 512 >= 3 * MIB
    assert LocalDisk(tmp_path, 4 * MIB).has_ballast is False  # another size was configured
    disk.release_ballast()
    disk.release_ballast()
    assert list(tmp_path.iterdir()) == []
    huge = LocalDisk(tmp_path, 1 << 60)
    with pytest.raises(OSError, match=r"space|large"):
        huge.make_ballast()
    assert list(tmp_path.iterdir()) == []
    none = LocalDisk(tmp_path, 0)
    none.make_ballast()
    assert not none.has_ballast


def test_startup_releases_the_ballast_and_fails_below_the_stop_threshold() -> None:
    space = SimulatedSpace(Disk(free_bytes=PLENTY))
    prepare_disk(space, MARKS)
    assert space.has_ballast
    space.disk.free_bytes = MARKS.stop - MARKS.size
    prepare_disk(space, MARKS)
    assert not space.has_ballast
    space.disk.free_bytes = MARKS.stop - 1
    with pytest.raises(NoDiskSpace, match=r"has 255 MiB free, and a node does not start below 256 MiB"):
        prepare_disk(space, MARKS)
    space.disk.free_bytes = MARKS.low + MARKS.size - 1
    prepare_disk(space, MARKS)
    assert not space.has_ballast


def test_startup_continues_if_the_ballast_cannot_be_created(caplog: pytest.LogCaptureFixture) -> None:
    class Broken(SimulatedSpace):
        def make_ballast(self) -> None:
            raise OSError(28, "No space left on device")

    prepare_disk(Broken(Disk(free_bytes=PLENTY)), MARKS)
    assert "failed to create the ballast" in caplog.text
