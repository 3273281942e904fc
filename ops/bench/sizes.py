"""Measure the memory and disk use of each kind of record and the CPU time of each operation, for capacity planning.

    python -m ops.bench.sizes [--records 10000]

The figures include a record's events and its idempotency record, which is kept for 15 minutes. They are measured per
process, so other load on the machine barely affects them.
"""

import argparse
import asyncio
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import count

import psutil
import uvloop

from ops.bench import machine
from ops.bench.cluster import BenchCluster, local_cluster
from ops.bench.connection import Connection
from ops.bench.queues import Queue, open_queue
from ops.bench.works import Operation, expect, json_bytes, once_pair, put_run
from runstate_api.cli.core.table import table

IN_FLIGHT = 16
SETTLE_SECONDS = 2.0  # lets background snapshot writes finish

_holders = count()


def held_claim(connection: Connection, queue: Queue) -> Operation:
    """Acquire a claim and keep it: one write."""
    me, numbers = f"s{next(_holders)}", count()

    async def operation() -> None:
        key = f"{me}-{next(numbers)}"
        body = json_bytes(key=key, scopeId=queue.place.scope_id, holder=me, holderSession=me, leaseSeconds=3600)
        expect(await connection.request("POST", f"{queue.place.space_path}/claims", body, key), 201)

    return operation


def waiting_task(connection: Connection, queue: Queue) -> Operation:
    """Submit a task with an input of 100 characters: one write."""
    me, numbers = f"s{next(_holders)}", count()

    async def operation() -> None:
        key = f"{me}-{next(numbers)}"
        body = json_bytes(**queue.task(key))
        expect(await connection.request("POST", f"{queue.place.space_path}/tasks", body, key), 201)

    return operation


# For each kind: the number of writes per record, and the workload that creates it.
KINDS: dict[str, tuple[int, Callable[[Connection, Queue], Operation]]] = {
    "run": (1, lambda connection, queue: put_run(connection, queue.place)),
    "claim that is held": (1, held_claim),
    "once, with its result": (2, lambda connection, queue: once_pair(connection, queue.place)),
    "task that waits": (1, waiting_task),
}


@dataclass(frozen=True)
class Use:
    """The resource usage of a node's process and data directory, in bytes and seconds."""

    memory: int
    image: int
    written: int
    cpu: float

    @staticmethod
    def of(cluster: BenchCluster, pid: int) -> "Use":
        process = psutil.Process(pid)
        times, memory = process.cpu_times(), process.memory_info().rss
        (folder,) = (path for path in cluster.data.glob("n*/data") if (path / "lock").read_text() == str(pid))
        image = sum(512 * file.stat().st_blocks for file in folder.glob("image/*/*"))
        return Use(memory, image, process.io_counters().write_bytes, times.user + times.system)

    def since(self, before: "Use", records: int) -> "Use":
        """Return the usage per record since an earlier measurement."""
        return Use(
            (self.memory - before.memory) // records,
            (self.image - before.image) // records,
            (self.written - before.written) // records,
            (self.cpu - before.cpu) / records,
        )


async def run(cluster: BenchCluster, records: int) -> list[Sequence[object]]:
    """Run the benchmark, and return one table row per kind of record."""
    queue = await open_queue(cluster)
    leader, pid = cluster.leader(), cluster.leader_pid()
    follower = next(other for other in cluster.pids() if other != pid)
    rows: list[Sequence[object]] = []
    for kind, (writes, work) in KINDS.items():
        connections = [await Connection.connect(leader.host, leader.port, cluster.api_key) for _ in range(IN_FLIGHT)]
        before = Use.of(cluster, pid), Use.of(cluster, follower)
        numbers = iter(range(records))

        async def loop(operation: Operation) -> None:
            for _ in numbers:  # noqa: B023 - shared by those of this kind
                await operation()

        await asyncio.gather(*(loop(work(connection, queue)) for connection in connections))
        await asyncio.sleep(SETTLE_SECONDS)
        led, followed = (
            Use.of(cluster, one).since(use, records) for one, use in zip((pid, follower), before, strict=True)
        )
        cpu = (f"{1e6 * use.cpu / writes:,.0f}" for use in (led, followed))
        rows.append((kind, f"{led.memory:,}", f"{led.image:,}", f"{led.written // writes:,}", *cpu))
        for connection in connections:
            connection.close()
    return rows


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="ops.bench.sizes", description="Measure record sizes and CPU costs.")
    parser.add_argument("--records", type=int, default=10_000, help="number of records of each kind")
    given = parser.parse_args(arguments)
    began = time.monotonic()
    with local_cluster(3) as cluster, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        about = machine.describe(cluster.data)
        rows = runner.run(run(cluster, given.records))
    print("\n".join(f"{name}: {value}" for name, value in about.items()), end="\n\n")
    heads = ("RECORD", "MEMORY B", "IMAGE B", "WRITTEN B/WRITE", "LEADER µS/WRITE", "FOLLOWER µS/WRITE")
    print(table(heads, rows))
    print(f"\n{given.records:,} of each kind, in {time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
