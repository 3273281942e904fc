"""Measure snapshots: event loop delay during a write, restart time with many records, and catch-up of an empty node.

    python -m ops.bench.images [--records 1000000] [--dirty 20000] [--rounds 5]

The benchmark builds the data directories with the server's own code, then starts real nodes on them.
"""

import argparse
import asyncio
import http.client
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import uvloop

from runstate_api.cli.local.directory import free_block
from runstate_cluster.runtime.disk_thread import DiskThread
from runstate_cluster.runtime.gc_tuning import tune_gc
from runstate_cluster.storage.data_directory import open_data_directory
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_directory import SnapshotDirectory
from runstate_cluster.wal.log import Wal, WalIdentity
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import SUCCEEDED, Message, id_of
from runstate_statemachine.schema.log_entry import decode_entry, genesis_entry
from runstate_statemachine.store.snapshot import FrozenState

NODES = ("n1", "n2", "n3")
FIRST_INDEX = 10  # first log index after compaction; an empty node needs earlier entries
FAR_MS = 1 << 50
_WALL_MS = 1_700_000_000_000
READY_SECONDS = 300.0
_BUILD = Path(__file__).resolve().parents[2] / "build"


def record(number: int, token: str = "0" * 32) -> Message:
    """Build a finished task with a 100-character result."""
    key, scope = id_of(number + 1), f"scp_{number % 1000:020x}"
    return Message(
        id=key,
        space="spc_bench",
        mailbox_id=f"mbx_{0:020x}",
        path=(scope,),
        number=number + 1,
        task=True,
        key=f"task-{number:09d}",
        priority=0,
        ready_ms=1,
        inbox=False,
        state=SUCCEEDED,
        payload=b"",
        created_at_ms=_WALL_MS,
        attempt=1,
        lease=Lease(f"{key}.1.{token}", 1, f"worker-{number % 50}", f"worker-{number % 50}-1", 30, 1, 30_001, _WALL_MS),
        returned=bytes(16),
        outcome=b'{"text":"%b"}' % (b"x" * 89),
        ended_at_ms=_WALL_MS + number,
        forget_at_ms=FAR_MS + number // 1000,
    )


def fill(machine: Machine, numbers: Sequence[int], token: str = "0" * 32) -> None:
    """Insert the numbered records directly into the state machine, bypassing operations."""
    rows = machine.store.rows(MESSAGES)
    for number in numbers:
        rows.put(record(number, token))
    machine.store.commit()


# ---------------------------------------------------------------------- background writes


@dataclass(frozen=True)
class Write:
    """Timings of one snapshot: the time until it is durable, the freeze, and the longest event loop delay."""

    took_s: float
    freeze_s: float
    loop_held_s: float


async def writes(records: int, dirty: int, rounds: int) -> list[Write]:
    """Repeatedly snapshot `dirty` changed records out of `records`, on an otherwise idle event loop."""

    def end(reason: str, error: BaseException | None = None) -> None:
        raise RuntimeError(reason) from error

    with tempfile.TemporaryDirectory(prefix="bench-", dir=_BUILD) as folder:
        machine, worker = Machine(), DiskThread(end)  # type: ignore[arg-type]
        image = Snapshot("image-1", SnapshotDirectory(Path(folder)).open("image-1"), WalIdentity("cls_bench", "n1", 1))
        machine.freeze()
        fill(machine, range(records))
        await worker.run(lambda: image.write(machine.freeze(), 1, 1))
        tune_gc()  # as a node does
        found = []
        for index in range(2, rounds + 2):
            fill(machine, range(index % 7, records, records // dirty)[:dirty], token=f"{index:032x}")
            began = time.perf_counter()
            frozen = machine.freeze()
            freeze_s = time.perf_counter() - began
            job = asyncio.ensure_future(worker.run(lambda: image.write(frozen, index, 1)))  # noqa: B023
            held_s, seen = 0.0, time.perf_counter()
            while not job.done():
                await asyncio.sleep(0.001)
                held_s, seen = max(held_s, time.perf_counter() - seen - 0.001), time.perf_counter()
            found.append(Write(time.perf_counter() - began, freeze_s, held_s))
        worker.submit(image.close)
        worker.close()
    return found


# ---------------------------------------------------------------------- node startup


class Prepared:
    """A cluster in which n1 and n2 have a snapshot and a compacted log, and n3 is empty."""

    def __init__(self, folder: Path, records: int) -> None:
        port = free_block(7_300, 2 * len(NODES))
        assert port is not None
        self.folder = folder
        self.ports = {name: port + place for place, name in enumerate(NODES)}
        self.peers = {name: f"127.0.0.1:{port + len(NODES) + place}" for place, name in enumerate(NODES)}
        directories = {name: open_data_directory(folder / name, name) for name in NODES}
        members = {name: directory.incarnation for name, directory in directories.items()}
        genesis = genesis_entry("cls_bench", members, time.time_ns() // 1_000_000, bytes(16))
        machine = Machine()
        machine.freeze()
        machine.apply(1, decode_entry(genesis))
        fill(machine, range(records))
        frozen = machine.freeze()
        for name, directory in directories.items():
            directory.write_genesis(genesis)
            if name != "n3":
                journal = directory.open_wal()
                self._begin_log(journal)
                images = SnapshotDirectory(directory.path / "image")
                image = Snapshot("image-1", images.open("image-1"), journal.identity)
                image.write(FrozenState(frozen.values, dict(frozen.dirty)), FIRST_INDEX, 2)
                image.close()
                images.switch("image-1")
                journal.close()
            directory.close()

    @staticmethod
    def _begin_log(journal: Wal) -> None:
        journal.setCurrentTerm(2, None)
        for index in range(2, FIRST_INDEX + 1):
            journal.add(b"\x01", index, 2)
        journal.setRaftCommitIndex(FIRST_INDEX)
        journal.deleteEntriesTo(FIRST_INDEX - 1)
        journal.sync()

    def start(self, name: str) -> "subprocess.Popen[bytes]":
        options = {
            "--id": name,
            "--listen": f"127.0.0.1:{self.ports[name]}",
            "--data": str(self.folder / name),
            "--peers": ",".join(f"{peer}={address}" for peer, address in self.peers.items()),
        }
        flags = [part for option in options.items() for part in option]
        with (self.folder / f"{name}.log").open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-P", "-m", "runstate_api.cli", "node", *flags], stdout=log, stderr=log
            )

    def wait_ready(self, name: str) -> float:
        """Wait until the node is ready and return the `time.perf_counter` value at that moment."""
        ends_at = time.monotonic() + READY_SECONDS
        while not self._ready(name):
            if time.monotonic() > ends_at:
                raise RuntimeError(f"{name} is not ready:\n{(self.folder / f'{name}.log').read_text()[-4000:]}")
            time.sleep(0.02)
        return time.perf_counter()

    def _ready(self, name: str) -> bool:
        connection = http.client.HTTPConnection("127.0.0.1", self.ports[name], timeout=5)
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()


@contextmanager
def prepared(records: int) -> Iterator[Prepared]:
    """Create the cluster's directories below `build/`, and remove them on exit."""
    _BUILD.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench-", dir=_BUILD) as folder:
        yield Prepared(Path(folder), records)


@dataclass(frozen=True)
class Starts:
    """Seconds until ready, for a node that restarts from a snapshot and for an empty node that receives one."""

    records: int
    restarted_s: float
    empty_s: float


def starts(records: int) -> Starts:
    """Restart a node from its snapshot while the other two run, then start an empty node."""
    with prepared(records) as cluster:
        processes = {name: cluster.start(name) for name in ("n1", "n2")}
        try:
            for name in processes:
                cluster.wait_ready(name)
            empty_s = _started(cluster, processes, "n3")
            processes["n2"].kill()
            processes["n2"].wait()
            return Starts(records, _started(cluster, processes, "n2"), empty_s)
        finally:
            for process in processes.values():
                process.kill()
                process.wait()


def _started(cluster: Prepared, processes: dict[str, "subprocess.Popen[bytes]"], name: str) -> float:
    began = time.perf_counter()
    processes[name] = cluster.start(name)
    return cluster.wait_ready(name) - began


def line(found: Starts) -> str:
    return (
        f"one of three nodes restarted with {found.records:,} records: ready in {found.restarted_s:.1f} s; "
        f"an empty one: {found.empty_s:.1f} s"
    )


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="ops.bench.images", description="Measure the cost of snapshots.")
    parser.add_argument(
        "--records", type=int, default=1_000_000, help="records at node startup; 0 skips this measurement"
    )
    parser.add_argument("--dirty", type=int, default=20_000, help="changed records per snapshot")
    parser.add_argument("--rounds", type=int, default=5, help="snapshots to write; the median is reported")
    given = parser.parse_args(arguments)
    _BUILD.mkdir(exist_ok=True)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        found = runner.run(writes(200_000, given.dirty, given.rounds))
    print(
        f"an image of {given.dirty:,} changed records: durable in {_median(found, 'took_s'):.0f} ms; on the loop "
        f"{_median(found, 'freeze_s'):.3f} ms to freeze, and waits of at most {_median(found, 'loop_held_s'):.1f} ms"
    )
    if given.records:
        print(line(starts(given.records)))
    return 0


def _median(found: Sequence[Write], what: str) -> float:
    return 1000.0 * float(statistics.median(getattr(write, what) for write in found))


if __name__ == "__main__":
    sys.exit(main())
