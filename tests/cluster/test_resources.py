"""A node on a real disk and loopback sockets, on both asyncio and uvloop."""

import asyncio
import os
import threading
from pathlib import Path
from typing import NoReturn

import msgspec
import pytest

from chaos.harness.ports import free_addresses
from runstate_cluster.bootstrap.genesis import bootstrap
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.node import OutcomeUnknown, Replica, Unavailable
from runstate_cluster.resources import NodeResources, open_resources
from runstate_cluster.storage.data_directory import DataDirectoryError
from runstate_cluster.wal.archive import read_archive
from runstate_cluster.wal.log import Wal
from runstate_cluster.wal.syncer import FLUSH
from tests.cluster.support.loops import LOOPS, AsyncioLoop, LoopFactory, run, until
from tests.cluster_simulation.harness.cluster import SimulatedCluster

pytestmark = pytest.mark.slow


def configs(tmp_path: Path, count: int) -> list[NodeConfig]:
    peers = {f"n{place + 1}": address for place, address in enumerate(free_addresses(count))}
    return [
        NodeConfig(
            id=name,
            listen="127.0.0.1:1",
            advertise=f"http://{name}.test",
            peers=peers,
            data=tmp_path / name,
            local=True,
            election_timeout_ms=(300, 600),
        )
        for name in peers
    ]


async def begin(replicas: list[Replica]) -> None:
    starting = [asyncio.ensure_future(replica.start()) for replica in replicas]
    await bootstrap(replicas[0].config.peers, quiet_seconds=0)
    await asyncio.gather(*starting)
    await until(lambda: all(replica.ready for replica in replicas))


async def write(replica: Replica, name: bytes) -> int:
    deadline = asyncio.get_running_loop().time() + 10
    outcome = await replica.propose(SimulatedCluster.operation(name), urgent=False, deadline=deadline)
    assert outcome.status == 201
    return outcome.index


@pytest.mark.parametrize("loop_factory", LOOPS)
def test_single_node_keeps_acknowledged_writes_across_a_restart(loop_factory: LoopFactory, tmp_path: Path) -> None:
    async def work() -> None:
        (config,) = configs(tmp_path, 1)
        replica = Replica(config)
        await begin([replica])
        index = [await write(replica, b"w%d" % number) for number in range(50)][-1]
        chain = replica.machine.chain
        await replica.stop(1.0)
        again = Replica(config)
        await again.start()
        await until(lambda: again.ready)
        assert (again.machine.index, again.machine.chain) == (index, chain)
        await again.stop(1.0)

    run(loop_factory, work())


@pytest.mark.parametrize("loop_factory", LOOPS)
def test_three_nodes_write_and_read_through_each_other(loop_factory: LoopFactory, tmp_path: Path) -> None:
    async def work() -> None:
        replicas = [Replica(config) for config in configs(tmp_path, 3)]
        await begin(replicas)
        indexes = await asyncio.gather(*(write(replicas[n % 3], b"w%d" % n) for n in range(100)))
        for replica in replicas:
            assert await replica.read(asyncio.get_running_loop().time() + 10) >= max(indexes)
        status = replicas[0].status()
        assert status.leader_pid == os.getpid()
        assert status.leader_url == f"http://{status.leader_id}.test"
        await until(lambda: len({replica.machine.chain for replica in replicas}) == 1)
        for replica in replicas:
            await replica.stop(1.0)

    run(loop_factory, work())


def test_archive_matches_the_log(tmp_path: Path) -> None:
    async def work() -> None:
        (config,) = configs(tmp_path, 1)
        replica = Replica(msgspec.structs.replace(config, journal_archive=tmp_path / "archive"))
        await begin([replica])
        for number in range(5):
            await write(replica, b"w%d" % number)
        await replica.stop(1.0)
        journal = Wal(str(tmp_path / "n1" / "journal"))
        assert list(read_archive(tmp_path / "archive" / "n1.log")) == journal.entries(1, 100)
        journal.close()

    run(AsyncioLoop, work())


def test_running_node_locks_its_directory(tmp_path: Path) -> None:
    async def work() -> None:
        (config,) = configs(tmp_path, 1)
        replica = Replica(config)
        await begin([replica])
        with pytest.raises(DataDirectoryError, match="in use"):
            await open_resources(config)
        await replica.stop(0.0)

    run(AsyncioLoop, work())


def test_cancelled_start_releases_the_directory(tmp_path: Path) -> None:
    async def work() -> None:
        (config,) = configs(tmp_path, 1)
        starting = asyncio.ensure_future(open_resources(config))
        await until(lambda: (tmp_path / "n1" / "identity.json").exists())
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting
        replica = Replica(config)
        await begin([replica])
        await replica.stop(0.0)

    run(AsyncioLoop, work())


def test_watchdog_detects_a_hung_sync_during_shutdown(tmp_path: Path) -> None:
    reasons: list[str] = []
    hangs = threading.Event()

    def end(reason: str, error: BaseException | None = None) -> NoReturn:
        reasons.append(reason)
        hangs.set()
        while True:  # the watchdog thread must not continue after this
            threading.Event().wait()

    async def work() -> None:
        (config,) = configs(tmp_path, 1)
        replica = Replica(config, fatal=end)
        await begin([replica])
        ground, core = replica._resources, replica._raft
        assert isinstance(ground, NodeResources)
        assert core is not None
        ground.sync_watchdog._max_polls = 1
        ground.syncer._points.arm(FLUSH, lambda _: hangs.wait(10))
        writes = [asyncio.ensure_future(write(replica, b"w%d" % number)) for number in range(16)]
        await until(lambda: core.sync_policy.in_progress)
        await replica.stop(0.0)
        answers = await asyncio.gather(*writes, return_exceptions=True)
        assert all(isinstance(answer, OutcomeUnknown | Unavailable) for answer in answers)

    run(AsyncioLoop, work())
    assert reasons == ["a WAL sync has hung for 0 s: the disk is not responding"]


def test_small_node_caches_little_of_its_log(tmp_path: Path) -> None:
    async def work() -> None:
        (config,) = configs(tmp_path, 1)
        replica = Replica(config)
        await begin([replica])
        await replica.stop(1.0)
        resources = await open_resources(msgspec.structs.replace(config, memory_limit_mib=128))
        cache_bytes = resources.wal._cache._limit_bytes
        await resources.close()
        assert cache_bytes == 4 << 20

    run(AsyncioLoop, work())
