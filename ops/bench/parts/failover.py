"""Measure failover: how soon writes work after the leader is killed, and waits after it is silent or cut off."""

import asyncio
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, AsyncExitStack

import uvloop

from chaos.harness.cluster import Node
from chaos.harness.local_cluster import deployed_election_timeout_ms, local_cluster
from chaos.harness.scratch import scratch_directory
from chaos.injection.outages import isolated, silent
from chaos.testbed.background_loop import BackgroundLoop
from chaos.testbed.proxied_cluster import ProxiedCluster
from chaos.testbed.waiting_clients import waiting_clients
from ops.bench import workloads
from ops.bench.framework.figures import Figure
from ops.bench.framework.load import Operation
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.workloads import Target

KILLS = 15
PARTITIONS = 5
_TIMEOUT_SECONDS = 30.0


def measure(bench: Bench) -> list[Figure]:
    return [*_measure_kills(bench), *_measure_waits(bench)]


def _measure_kills(bench: Bench) -> list[Figure]:
    shortest, longest = deployed_election_timeout_ms()
    with local_cluster(3, options={"election_timeout_ms": f"{shortest},{longest}"}) as cluster:
        target = Target.create(cluster)

        def turn() -> dict[str, float]:
            seconds = uvloop.run(_fail_over(target))
            cluster.wait_all_ready()
            return {"seconds": seconds}

        rounds = bench.alternate({OURS: turn}, KILLS)
    label = f"Writes work again after the leader is killed, election timeout {shortest}–{longest} ms"
    return [rounds.figure(label, "seconds", "s")]


def _measure_waits(bench: Bench) -> list[Figure]:
    with (
        scratch_directory("failover") as directory,
        BackgroundLoop() as background,
        ProxiedCluster(directory, background) as cluster,
    ):
        for node in cluster.nodes:
            cluster.configure(node, election_timeout_ms=deployed_election_timeout_ms())
        cluster.start()

        def slowest_wait(fault: Callable[[ProxiedCluster, Node], AbstractContextManager[None]]) -> float:
            leader = cluster.leader()
            with waiting_clients(cluster, leader) as end_waits, fault(cluster, leader):
                seconds = end_waits()
            cluster.wait_ready()
            return max(seconds.values())

        def turn() -> dict[str, float]:
            return {"silent": slowest_wait(silent), "isolated": slowest_wait(isolated)}

        rounds = bench.alternate({OURS: turn}, PARTITIONS)
    return [
        rounds.figure("Waits work again after the leader's host goes silent", "silent", "s"),
        rounds.figure("Waits work again after the leader is cut off from its peers", "isolated", "s"),
    ]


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
