"""Compare a task queue with PostgreSQL and Redis. All systems share the disk and cores, and receive load in turn.

Workers submit a task, take the oldest one and complete it. Each step is durable. PostgreSQL runs as a single server,
and as a primary with two standbys, one of which must sync each commit, like a quorum of three. Redis is a single server
and stores no results.
"""

import asyncio
import json
from contextlib import ExitStack

import uvloop

from ops.bench.cluster import BenchCluster, local_cluster
from ops.bench.figures import Figure, Given, compared
from ops.bench.peers import postgres_queue, redis
from ops.bench.peers.postgres_servers import STANDBYS, Servers, postgres
from ops.bench.queues import INPUT, NODES, RESULT, WORKERS, open_queue, queue_side
from ops.bench.turns import OURS, Opened, Side, in_turns

SINGLE, REPLICATED, REDIS = "PostgreSQL, one server", "PostgreSQL, two standbys", "Redis, one server"


def figures(given: Given) -> list[Figure]:
    """Measure with 16 and 64 workers."""
    with ExitStack() as stack:
        cluster = stack.enter_context(local_cluster(NODES))
        servers: dict[str, Servers] = {}
        if "postgres" in given.peers:
            servers = {SINGLE: stack.enter_context(postgres()), REPLICATED: stack.enter_context(postgres(STANDBYS))}
        lists = stack.enter_context(redis.redis_server()) if "redis" in given.peers else None
        runner = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop))
        return runner.run(_figures(cluster, servers, lists, given.seconds))


async def _figures(
    cluster: BenchCluster, servers: dict[str, Servers], lists: redis.RedisServer | None, seconds: float
) -> list[Figure]:
    sides = [queue_side(OURS, cluster, await open_queue(cluster))]
    for name, one in servers.items():
        connection = await postgres_queue.connect(one.port, one.password)
        await postgres_queue.make_table(connection)
        await connection.close()
        sides.append(_postgres_side(name, one))
    if lists is not None:
        sides.append(_redis_side(lists))
    found = []
    for workers in WORKERS:
        # The standbys add the same overhead with few workers as with many.
        asked = [side for side in sides if side.name != REPLICATED or workers == max(WORKERS)]
        rows = await in_turns(asked, workers, seconds)
        found += compared(f"task submit + admit + complete, {workers} workers", rows, {SINGLE: 1.0})
    for one in servers.values():
        connection = await postgres_queue.connect(one.port, one.password)
        await postgres_queue.require_settled(connection)
        await connection.close()
    return found


def _postgres_side(name: str, servers: Servers) -> Side:
    async def open_(_: int) -> Opened:
        connection = await postgres_queue.connect(servers.port, servers.password)
        operation = await postgres_queue.task_round(connection, json.dumps(INPUT), json.dumps(RESULT))
        return operation, connection.terminate

    return Side(name, open_, servers.pids)


def _redis_side(server: redis.RedisServer) -> Side:
    async def open_(_: int) -> Opened:
        connection = await server.connect()
        return await redis.queue_round(connection, INPUT), connection.close

    return Side(REDIS, open_, lambda: [server.pid])
