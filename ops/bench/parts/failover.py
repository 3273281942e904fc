"""Measure failover: the time from SIGKILL of the leader to the next write that a surviving node acknowledges."""

import asyncio
import time
from contextlib import AsyncExitStack

import uvloop

from chaos.harness.local_cluster import deployed_election_timeout_ms, local_cluster
from ops.bench import workloads
from ops.bench.framework.figures import Figure
from ops.bench.framework.load import Operation
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.workloads import Target

KILLS = 15
_TIMEOUT_SECONDS = 30.0


def measure(bench: Bench) -> list[Figure]:
    shortest, longest = deployed_election_timeout_ms()
    with local_cluster(3, options={"election_timeout_ms": f"{shortest},{longest}"}) as cluster:
        target = Target.create(cluster)

        def turn() -> dict[str, float]:
            seconds = uvloop.run(_fail_over(target))
            cluster.wait_all_ready()
            return {"seconds": seconds}

        rounds = bench.alternate({OURS: turn}, KILLS)
    return [rounds.figure(f"Failover, election timeout {shortest}–{longest} ms", "seconds", "s", headline=True)]


async def _fail_over(target: Target) -> float:
    """Kill the leader, send a write to each survivor, and return the seconds until one is acknowledged."""
    leader = target.cluster.leader()
    survivors = [node for node in target.cluster.nodes if node != leader]
    client = target.client(workloads.create_run, survivors)

    async def acknowledged_at(write: Operation) -> float:
        await write()  # a node holds a write until there is a leader
        return time.perf_counter()

    async with asyncio.timeout(_TIMEOUT_SECONDS), AsyncExitStack() as stack:
        writes = [await stack.enter_async_context(client(number)) for number in range(len(survivors))]
        for write in writes:
            await write()
        killed_at = target.cluster.kill_leader()
        return min(await asyncio.gather(*map(acknowledged_at, writes))) - killed_at
