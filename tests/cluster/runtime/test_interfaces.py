"""The real and the simulated implementations of the I/O interfaces behave alike."""

import time
from typing import get_type_hints

import pytest

from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.interfaces import (
    SnapshotFile,
    SnapshotStore,
    SystemClocks,
    TransportPort,
    WalPort,
    Worker,
)
from runstate_cluster.storage.lmdb_file import LmdbFile
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.transport.peers import PeerTransport
from runstate_cluster.wal.log import Wal
from tests.cluster_simulation.harness.disk import SimulatedWal
from tests.cluster_simulation.harness.snapshots import SimulatedFile, SimulatedSnapshotStore, SimulatedThread
from tests.cluster_simulation.harness.transport import SimulatedTransport


def _names(port: type) -> set[str]:
    return {name for name in vars(port) if not name.startswith("_")} | set(get_type_hints(port))


@pytest.mark.parametrize("journal", [Wal, SimulatedWal])
def test_wals_implement_the_port(journal: type) -> None:
    made = set(dir(journal)) | {"dirty", "mark"}
    assert _names(WalPort) <= made


@pytest.mark.parametrize("transport", [PeerTransport, SimulatedTransport])
def test_transports_implement_the_port(transport: type) -> None:
    assert _names(TransportPort) - {"before_send", "boot_history", "member_lists"} <= set(dir(transport))


@pytest.mark.parametrize(
    ("port", "made"),
    [
        (SnapshotStore, SnapshotDirectory),
        (SnapshotStore, SimulatedSnapshotStore),
        (SnapshotFile, LmdbFile),
        (SnapshotFile, SimulatedFile),
        (Worker, DiskThread),
        (Worker, SimulatedThread),
    ],
)
def test_snapshot_classes_implement_their_ports(port: type, made: type) -> None:
    assert _names(port) <= set(dir(made))


def test_system_clocks_follow_real_time_plus_skew() -> None:
    assert abs(SystemClocks().wall_ms() - time.time() * 1000) < 1000
    assert abs(SystemClocks(60_000).wall_ms() - time.time() * 1000 - 60_000) < 1000
    assert abs(SystemClocks().monotonic() - time.monotonic()) < 1


def test_failpoint_steps_the_wall_clock_permanently() -> None:
    points = Failpoints(["clock.wall=step:-3600000@2", "clock.wall=step:7200000@4"])
    clocks = SystemClocks(points=points)
    began = time.time() * 1000
    read = [round((clocks.wall_ms() - began) / 3_600_000) for _ in range(5)]
    assert read == [0, -1, -1, 1, 1]
