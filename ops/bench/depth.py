"""Compare the performance of a deep queue with that of a queue of 100 tasks.

    python -m ops.bench.depth [--queued 1000000] [--workers 16,64] [--rounds 3] [--seconds 1]

Each queue has its own cluster, and their measurements alternate. The backlog is submitted through the API in batches.
The depth stays constant, because a worker adds one task for each one that it takes.
"""

import argparse
import asyncio
import sys
from collections.abc import Sequence

import psutil
import uvloop

from ops.bench.cluster import BenchCluster, local_cluster
from ops.bench.connection import Connection
from ops.bench.figures import Figure, Run, compared, p50_ms, report
from ops.bench.queues import NODES, WORKERS, Queue, open_queue, queue_side, workers_of
from ops.bench.turns import in_turns
from ops.bench.works import UnexpectedAnswer, expect, json_bytes

FEW = 100
QUEUED = 1_000_000
MOST_SECONDS = 3600.0  # a longer run is considered hung
_BATCH = 250  # tasks submitted per request
_CONNECTIONS = 4
# Raise the space's limit, because the requested depth may exceed the default.
_RECORDS_MAX, _BYTES_MAX = 50_000_000, 1 << 40
_QUIET_CORES = 0.3  # total for all nodes; below this, no snapshot is being written
_LOOK_AGAIN_S = 1.0
_QUIET_MOST_S = 180.0


async def measure_depth(
    deep: BenchCluster, flat: BenchCluster, workers: Sequence[int], queued: int, rounds: int, seconds: float
) -> list[Figure]:
    """Compare the throughput and median latency of both queues. Raises UnexpectedAnswer."""
    async with asyncio.timeout(MOST_SECONDS):
        sides = []
        for cluster, number in ((deep, queued), (flat, FEW)):
            queue = await open_queue(cluster)
            await fill(cluster, queue, number)
            sides.append(queue_side(f"with {number:,} queued", cluster, queue))
        found = []
        for number in workers:
            rows, what = await in_turns(sides, number, seconds, rounds), f"{queued:,} tasks queued, {number} workers"
            found += [*compared(what, rows), *compared("the same, median", rows, of=p50_ms)]
        return found


async def fill(cluster: BenchCluster, queue: Queue, number: int) -> None:
    """Submit tasks, then wait until the nodes are idle.

    Raises UnexpectedAnswer, or TimeoutError if the nodes stay busy.
    """
    leader = await asyncio.to_thread(cluster.leader)
    await _raise_bounds(cluster)
    connections = [await Connection.connect(leader.host, leader.port, cluster.api_key) for _ in range(_CONNECTIONS)]
    left = iter(range(0, number, _BATCH))

    async def submit(connection: Connection) -> None:
        for first in left:
            keys = [f"queued-{place}" for place in range(first, min(first + _BATCH, number))]
            operations = [{"method": "POST", "path": "/tasks", "body": queue.task(key)} for key in keys]
            answer = await connection.request("POST", f"{cluster.space_path}/batch", json_bytes(operations=operations))
            for result in expect(answer, 200)["results"]:
                if result["status"] != 201:
                    raise UnexpectedAnswer(str(result))

    async with asyncio.TaskGroup() as group:
        for connection in connections:
            group.create_task(submit(connection))
    for connection in connections:
        connection.close()
    async with asyncio.timeout(_QUIET_MOST_S):
        await _at_rest(cluster)


async def _raise_bounds(cluster: BenchCluster) -> None:
    node = cluster.nodes[0]
    connection = await Connection.connect(node.host, node.port, cluster.operator_key)
    settings = {"maxRecords": _RECORDS_MAX, "maxBytes": _BYTES_MAX}
    path = f"/admin/v1/spaces/{cluster.space_path.rpartition('/')[2]}"
    expect(await connection.request("PATCH", path, json_bytes(settings=settings)), 200)
    connection.close()


async def _at_rest(cluster: BenchCluster) -> None:
    processes = [psutil.Process(pid) for pid in cluster.pids()]

    def spent() -> float:
        return sum(sum(process.cpu_times()[:2]) for process in processes)

    while True:
        before = spent()
        await asyncio.sleep(_LOOK_AGAIN_S)
        if spent() - before < _QUIET_CORES * _LOOK_AGAIN_S:
            return


def run(queued: int = QUEUED, workers: Sequence[int] = WORKERS, rounds: int = 3, seconds: float = 1.0) -> list[Figure]:
    """Run the benchmark on two new clusters."""
    with (
        local_cluster(NODES) as deep,
        local_cluster(NODES) as flat,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        return runner.run(measure_depth(deep, flat, workers, queued, rounds, seconds))


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="ops.bench.depth", description="Compare a deep and a shallow queue.")
    parser.add_argument("--queued", type=int, default=QUEUED, help="tasks in the deep queue")
    parser.add_argument("--workers", type=workers_of, default=list(WORKERS), help="comma-separated worker counts")
    parser.add_argument("--rounds", type=int, default=3, help="measurements of each queue")
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of one measurement")
    given = parser.parse_args(arguments)
    print(report(Run({}, run(given.queued, given.workers, given.rounds, given.seconds), {})))
    return 0


if __name__ == "__main__":
    sys.exit(main())
