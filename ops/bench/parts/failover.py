"""Measure failover time: from SIGKILL of the leader to the next acknowledged write."""

import asyncio
import statistics
import sys

import uvloop

from ops.bench.cluster import BenchCluster, local_cluster
from ops.bench.failover import failover_seconds
from ops.bench.figures import Figure, Given
from ops.bench.works import open_place

CLUSTERS, KILLS = 2, 10  # two clusters, because repeated kills increase a node's restart backoff


def figures(_: Given) -> list[Figure]:
    """Measure the median and the worst failover time."""

    took: list[float] = []
    for _cluster in range(CLUSTERS):
        with local_cluster(3) as cluster, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            took += runner.run(_kill(cluster))
    what = "SIGKILL of the leader to the next acknowledged write"
    return [
        Figure(f"{what}, median of {len(took)}", "s", statistics.median(took), 0.4, at_most=True),
        Figure("the same, the worst", "s", max(took), 1.0, at_most=True),
    ]


async def _kill(cluster: BenchCluster) -> list[float]:
    place, took = await open_place(cluster), []
    for _ in range(KILLS):
        took.append(await failover_seconds(cluster, place.scope_id))
        print(f"  {took[-1]:.3f} s", file=sys.stderr)
    return took
