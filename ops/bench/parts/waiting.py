"""Measure the cost of a thousand idle long polls on each node."""

import asyncio
from collections.abc import Sequence

import psutil
import uvloop

from ops.bench.cluster import BenchCluster, local_cluster
from ops.bench.connection import Connection
from ops.bench.figures import Figure, Given
from ops.bench.works import expect, json_bytes, open_place

WAITING = 1000  # per node
WATCHED_SECONDS = 10.0
_SETTLED_SECONDS = 2.0
_WAIT_MS = 30_000
_AT_ONCE = 50  # concurrent connection attempts


def figures(_: Given) -> list[Figure]:
    """Measure the busiest node's CPU usage and the number of log entries written."""
    with local_cluster(3) as cluster, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        busiest, written = runner.run(_watch(cluster))
    what = f"{WAITING:,} long polls a node, and nothing happens"
    return [
        Figure(f"{what}: of a core, the busiest node", "%", 100 * busiest, 3.0, at_most=True),
        Figure("the same: entries in the log", "", written, 0.0, at_most=True),
    ]


async def _watch(cluster: BenchCluster) -> tuple[float, int]:
    place, some = await open_place(cluster), asyncio.Semaphore(_AT_ONCE)
    once = json_bytes(key="k", scopeId=place.scope_id, holder="b", holderSession="b", leaseSeconds=600)
    first = await Connection.connect(cluster.nodes[0].host, cluster.nodes[0].port, cluster.api_key)
    expect(await first.request("POST", f"{place.space_path}/once/acquire", once), 200)
    path = f"{place.space_path}/once?scopeId={place.scope_id}&key=k&waitMs={_WAIT_MS}"

    async def connect(number: int) -> Connection:
        node = cluster.nodes[number % len(cluster.nodes)]
        async with some:
            return await Connection.connect(node.host, node.port, cluster.api_key)

    connections = await asyncio.gather(*[connect(number) for number in range(WAITING * len(cluster.nodes))])
    polls = [asyncio.create_task(connection.request("GET", path)) for connection in connections]
    await asyncio.sleep(_SETTLED_SECONDS)
    processes = [psutil.Process(pid) for pid in cluster.pids()]
    spent, written = _spent(processes), await _last(cluster)
    await asyncio.sleep(WATCHED_SECONDS)
    shares = [(after - before) / WATCHED_SECONDS for before, after in zip(spent, _spent(processes), strict=True)]
    written = await _last(cluster) - written
    if any(poll.done() for poll in polls):
        raise RuntimeError("a poll was answered although nothing happened")
    for poll in polls:
        poll.cancel()
    for connection in [first, *connections]:
        connection.close()
    return max(shares), written


def _spent(processes: Sequence[psutil.Process]) -> list[float]:
    return [sum(process.cpu_times()[:2]) for process in processes]


async def _last(cluster: BenchCluster) -> int:
    """Return the last log index."""
    node = cluster.leader()
    connection = await Connection.connect(node.host, node.port, cluster.operator_key)
    last = expect(await connection.request("GET", "/admin/v1/cluster"), 200)["last"]
    connection.close()
    return int(last)
