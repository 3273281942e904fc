"""A backup from any node, under load, includes every write acknowledged before it was requested."""

from __future__ import annotations

import asyncio
import io
from collections import deque
from contextlib import aclosing

import pytest

from runstate_cluster.backup import create as backup_create
from runstate_cluster.backup.create import PART
from runstate_cluster.backup.format import BackupError, Reader
from runstate_cluster.node import Unavailable
from runstate_cluster.runtime.failpoints import ACTIONS
from runstate_cluster.storage.snapshot_settings import SnapshotSettings
from runstate_statemachine.machine import Machine
from runstate_statemachine.store.snapshot import Loader
from runstate_statemachine.tenancy.organizations import ORGANIZATIONS
from tests.cluster_simulation.harness.cluster import SimulatedCluster, SimulatedNode, simulate
from tests.cluster_simulation.test_installs import Load, follower, settle

pytestmark = pytest.mark.slow

SMALL = SnapshotSettings(chunk_bytes=50_000)


async def backed_up(cluster: SimulatedCluster, node: SimulatedNode, pause_s: float = 0.0) -> bytes:
    """Take a backup. The reader sleeps for `pause_s` after each part."""
    read = []
    async with aclosing(await node.running.backup(cluster.loop.now + 5)) as parts:
        async for part in parts:
            read.append(part)
            await asyncio.sleep(pause_s)
    return b"".join(read)


def machine_of(backup: bytes) -> Machine:
    reader, loader, machine = Reader(io.BytesIO(backup)), Loader(), Machine()
    for name, data in reader:
        loader.add(name, data)
    deque(loader.finish(), 0)
    machine.restore(reader.head.values, loader.store)
    return machine


def test_backup_under_load_is_consistent_and_has_all_acknowledged_writes() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        load = Load(cluster, cluster.ids, 0.02)
        await asyncio.sleep(0.5)
        for node in cluster.nodes.values():
            before = {name.decode() for name in cluster.acknowledged}
            machine = machine_of(await backed_up(cluster, node))
            assert before <= {organization.name for organization in machine.store.rows(ORGANIZATIONS).all()}
            assert cluster.applied[machine.index] == machine.chain  # the state after exactly that entry
        await load.stop()
        await settle(cluster)

    simulate(scenario, limits=SMALL)


def test_backup_is_unavailable_without_a_leader() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        left = follower(cluster)
        for node in cluster.nodes.values():
            if node is not left:
                node.crash()
        assert left is not leader
        with pytest.raises(Unavailable):
            await backed_up(cluster, left)

    simulate(scenario)


def test_backup_times_out_when_the_snapshot_does_not_catch_up() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await cluster.elected()
        node.core.snapshots.writer.pause()
        await cluster.write(node.id, b"x")
        with pytest.raises(BackupError, match="did not catch up within 30 s"):
            await backed_up(cluster, node)
        node.core.snapshots.writer.resume()
        assert machine_of(await backed_up(cluster, node)).index

    simulate(scenario, size=1)


def test_backup_is_aborted_when_its_reader_is_too_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_create, "MAX_DURATION_S", 5.0)

    async def scenario(cluster: SimulatedCluster) -> None:
        node = await cluster.elected()
        with pytest.raises(BackupError, match="too slowly"):
            await backed_up(cluster, node, pause_s=3.0)
        assert machine_of(await backed_up(cluster, node)).index

    simulate(scenario, limits=SnapshotSettings(chunk_bytes=100))


def test_read_error_fails_the_backup_but_not_the_node() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        node = await cluster.elected()
        assert node.running._resources is not None
        node.running._resources.snapshots.points.arm(PART, ACTIONS["fail"], 2)
        with pytest.raises(BackupError, match=PART):
            await backed_up(cluster, node)
        assert machine_of(await backed_up(cluster, node)).index

    simulate(scenario, limits=SnapshotSettings(chunk_bytes=100))
