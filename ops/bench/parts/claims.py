"""Compare claims and reads with etcd and Redis. All systems share the disk and cores, and receive load in turn.

Acquiring and releasing a claim takes two writes, like etcd's session lock. An etcd lock with its own lease takes three.
Redis is a single server without replication.
"""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack

import uvloop

from ops.bench.cluster import BenchCluster, Node, local_cluster
from ops.bench.connection import Connection
from ops.bench.figures import Figure, Given, compared, p50_ms
from ops.bench.measure import paced
from ops.bench.peers import etcd, redis
from ops.bench.turns import OURS, Opened, Side, in_turns
from ops.bench.works import BATCH, Operation, Place, claim_pair, claim_pairs, get_scope, open_place

NODES = 3
MANY = 64
SESSION, LEASED, READ = "etcd, session lock", "etcd, a lease a lock", "etcd"
REDIS = "Redis, one server"
SHORT = 0.6  # fraction of a window, for measurements with little variance
PACED_SECONDS = 10.0
IN_BATCHES = 15_000.0
TAIL_MOST = 4.0  # p99 as a multiple of p50


def figures(given: Given) -> list[Figure]:
    """Measure on the leader and on all nodes, at low and high concurrency, in batches, and at half load."""
    with ExitStack() as stack:
        cluster = stack.enter_context(local_cluster(NODES))
        nodes = stack.enter_context(etcd.etcd_cluster()) if "etcd" in given.peers else []
        server = stack.enter_context(redis.redis_server()) if "redis" in given.peers else None
        runner = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop))
        return runner.run(_figures(cluster, nodes, server, given.seconds))


async def _figures(
    cluster: BenchCluster, nodes: Sequence[etcd.EtcdNode], server: redis.RedisServer | None, seconds: float
) -> list[Figure]:
    place, leader = await open_place(cluster), [cluster.leader()]
    pairs = our_side(cluster, leader, place, claim_pair)
    at_leader, everywhere = [pairs], [our_side(cluster, cluster.nodes, place, claim_pair)]
    reads = [our_side(cluster, leader, place, get_scope)]
    if nodes:
        first = [await etcd.etcd_leader(nodes)]
        at_leader += [_etcd_side(SESSION, nodes, first, etcd.session_lock)]
        everywhere += [_etcd_side(SESSION, nodes, nodes, etcd.session_lock)]
        reads += [_etcd_side(READ, nodes, first, etcd.linearizable_get)]
    locks = [] if server is None else [_redis_side(server)]
    alone = await in_turns([*at_leader, *locks], 1, SHORT * seconds)
    if nodes:
        at_leader += [_etcd_side(LEASED, nodes, first, etcd.leased_lock)]
    many = await in_turns([*at_leader, *locks], MANY, seconds)
    spread = await in_turns(everywhere, MANY, seconds)
    read = await in_turns(reads, MANY, SHORT * seconds)
    batches = await in_turns([our_side(cluster, leader, place, claim_pairs)], MANY, seconds)
    together = {
        OURS: [dataclasses.replace(row, per_second=BATCH * row.per_second) for row in batches[OURS]],
        **{name: rows for name, rows in many.items() if name == REDIS},
    }
    in_batches = compared(f"the same in batches of {BATCH}, {MANY} in flight", together)
    return [
        *compared(f"claim acquire + release, {MANY} in flight", many, {SESSION: 3.0, LEASED: 6.0}),
        *compared(f"the same through all nodes, {MANY} in flight", spread, {SESSION: 2.5}),
        *compared("the same, one in flight, median", alone, {SESSION: 0.7}, of=p50_ms),
        Figure(in_batches[0].what, "/s", in_batches[0].ours, IN_BATCHES),
        *(in_batches if server is not None else ()),
        *compared(f"a read, never old, {MANY} in flight", read, {READ: 2.0}),
        await tail(cluster, pairs, SHORT * seconds),
    ]


def our_side(
    cluster: BenchCluster, nodes: Sequence[Node], place: Place, work: Callable[[Connection, Place], Operation]
) -> Side:
    """Build the runstate side, with connections assigned to the nodes round-robin."""

    async def open_(number: int) -> Opened:
        node = nodes[number % len(nodes)]
        connection = await Connection.connect(node.host, node.port, cluster.api_key)
        return work(connection, place), connection.close

    return Side(OURS, open_, cluster.pids)


def _etcd_side(
    name: str,
    cluster: Sequence[etcd.EtcdNode],
    nodes: Sequence[etcd.EtcdNode],
    work: Callable[[Connection], Awaitable[Operation]],
) -> Side:
    async def open_(number: int) -> Opened:
        connection = await nodes[number % len(nodes)].connect()
        return await work(connection), connection.close

    return Side(name, open_, lambda: [node.pid for node in cluster])


def _redis_side(server: redis.RedisServer) -> Side:
    async def open_(number: int) -> Opened:
        connection = await server.connect()
        return await redis.lock(connection), connection.close

    return Side(REDIS, open_, lambda: [server.pid])


async def tail(cluster: BenchCluster, pairs: Side, seconds: float) -> Figure:
    """Measure p99 relative to p50 at half load, during continuous backups.

    Full load is measured for `seconds` just beforehand, because the speed of a shared machine varies.
    """
    most = await in_turns([pairs], MANY, seconds)
    each_second = compared("", most)[0].ours / 2
    opened = [await pairs.open(number) for number in range(MANY)]
    backups = asyncio.create_task(_back_up(cluster))
    try:
        took = await paced([operation for operation, _ in opened], each_second, PACED_SECONDS)
    finally:
        backups.cancel()
        for _, close in opened:
            close()
    p50, p99 = took[len(took) // 2], took[int(0.99 * len(took))]
    what = f"p99 as a multiple of the median ({p50:.1f} ms) at half of the load, during backups"
    return Figure(what, "", p99 / p50, TAIL_MOST, at_most=True)


async def _back_up(cluster: BenchCluster) -> None:
    node = cluster.leader()
    while True:
        reader, writer = await asyncio.open_connection(node.host, node.port)
        head = f"GET /admin/v1/backup HTTP/1.1\r\nHost: bench\r\nAuthorization: Bearer {cluster.operator_key}\r\n"
        writer.write(f"{head}Connection: close\r\n\r\n".encode())
        assert b" 200 " in await reader.readline()
        while await reader.read(1 << 16):
            pass
        writer.close()
        await asyncio.sleep(1.0)
