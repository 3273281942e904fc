"""A cluster whose data is below the lowest served level raises itself, and serves nothing before that."""

import asyncio

import msgspec
import pytest

from runstate_cluster.node import Unavailable
from runstate_statemachine.schema.log_entry import LOWEST_SERVED_LEVEL, genesis_entry
from tests.simulation.harness.cluster import WALL_MS, SimulatedCluster, simulate
from tests.simulation.harness.disk import Disk
from tests.simulation.harness.transport import SimulatedTransport


def begin_at(cluster: SimulatedCluster, level: int) -> None:
    entry = genesis_entry("simulated", cluster.members.current.voters, WALL_MS, bytes(16), feature_level=level)
    for node in cluster.nodes.values():
        node.disk = Disk.with_genesis(entry)
    cluster.genesis = cluster["n1"].disk.records[0]


@pytest.mark.parametrize("level", [1, LOWEST_SERVED_LEVEL - 1])
def test_a_quorum_raises_the_level_while_a_member_is_down(level: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        begin_at(cluster, level)
        for node_id in ("n1", "n2"):
            await cluster[node_id].start()
        await cluster.until(lambda: cluster["n1"].running.ready)
        assert not (await cluster.write("n1", b"after")).code
        await cluster["n3"].start()
        await cluster.until(cluster.settled)
        assert {node.running.machine.feature_level for node in cluster.alive} == {LOWEST_SERVED_LEVEL}

    simulate(scenario, start=False)


def test_a_connected_older_release_holds_the_raise_back(monkeypatch: pytest.MonkeyPatch) -> None:
    real = SimulatedTransport.peer_info

    def older(self: SimulatedTransport, node_id: str) -> object:
        info = real(self, node_id)
        return info and msgspec.structs.replace(info, feature_level=5)

    async def scenario(cluster: SimulatedCluster) -> None:
        begin_at(cluster, 5)
        monkeypatch.setattr(SimulatedTransport, "peer_info", older)
        await cluster.start()
        await asyncio.sleep(10)
        assert not any(node.running.ready for node in cluster.alive)
        with pytest.raises(Unavailable, match="feature level"):
            await cluster.write("n1", b"early")
        monkeypatch.undo()
        await cluster.until(lambda: all(node.running.ready for node in cluster.alive))

    simulate(scenario, start=False)
