"""Run one seed: clients use all nodes during faults, then the faults heal and work must resume."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import signal
import time
import traceback
from collections import Counter
from dataclasses import dataclass
from functools import partial
from types import FrameType

from runstate_cluster.node import OutcomeUnknown, Unavailable
from runstate_cluster.storage.snapshot_settings import SnapshotSettings
from tests.cluster_simulation.faults.membership import NEW_IDS
from tests.cluster_simulation.faults.schedule import FaultSchedule
from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate
from tests.cluster_simulation.workloads.work import Workers

TROUBLE_S = (5.0, 10.0, 10.0, 20.0, 60.0)
ELASTIC_EVERY = 4  # one seed in this many adds and removes members
ELASTIC_TROUBLE_S = (15.0, 30.0, 60.0)
PACES = (1.0, 1.0, 5.0)
LATENCIES_S = ((0.0002, 0.002), (0.0002, 0.002), (0.001, 0.05), (0.01, 0.2))

REAL_SECONDS_MAX = 900  # per seed; beyond this, virtual time is assumed to be stuck
GOES_ON_S = 10.0  # work must resume within this time after losing one node
LIMPS_S = 2.0
NOBODY_WAITS_S = 7_500.0  # timeout after the faults end; longer than any suspension

# Two clusters in three compact the log so early that a briefly absent node needs a snapshot.
EARLY = SnapshotSettings(
    every_s=0.3,
    kept_entries=10,
    chunk_bytes=20_000,
    window_chunks=2,
    transfer_log_bytes=100_000,
    stalled_s=5.0,
    retry_s=0.2,
    compare_every_s=2.0,
    reorganize_bytes=1_000,
)


@dataclass
class Report:
    """The result of one seed.

    Attributes:
        simulated_s: The virtual duration.
        seen: Counts of events, including each kind of fault.
        failure: The traceback of the violation, or "" if the seed passed.
    """

    seed: int
    simulated_s: float
    real_s: float
    seen: Counter[str]
    failure: str = ""


def attempt(seed: int) -> Report:
    """Like `run`, but for a pool worker: a failure is returned in the report."""
    logging.disable()  # nodes log constantly during faults
    signal.signal(signal.SIGALRM, _stuck)
    signal.alarm(REAL_SECONDS_MAX)
    try:
        return run(seed)
    except BaseException:
        return Report(seed, 0.0, 0.0, Counter(), traceback.format_exc())
    finally:
        signal.alarm(0)


def _stuck(_: int, __: FrameType | None) -> None:
    raise TimeoutError(f"more than {REAL_SECONDS_MAX} s of real time")


def run(seed: int) -> Report:
    """Run a seed. Raises an exception if an invariant is violated."""
    begun = time.perf_counter()
    limits = None if seed % 3 == 0 else EARLY
    elastic = seed % ELASTIC_EVERY == 0
    size = 5 if seed % 5 == 0 else 1 if elastic and seed % 5 == 1 else 3
    simulated_s, seen = simulate(partial(storm, elastic=elastic), seed=seed, size=size, limits=limits)
    return Report(seed, simulated_s, time.perf_counter() - begun, seen)


async def storm(cluster: SimulatedCluster, elastic: bool = False) -> tuple[float, Counter[str]]:
    """Run the workload with faults, and membership changes if `elastic`. Return the duration and the event counts."""
    cluster.elastic = elastic
    begun = cluster.loop.now
    ends_at = begun + cluster.rng.choice(ELASTIC_TROUBLE_S if elastic else TROUBLE_S)
    cluster.network.latency_s = cluster.rng.choice(LATENCIES_S)
    cluster.may_end = {*cluster.ids, *NEW_IDS}
    pace = cluster.rng.choice(PACES) * (2 if elastic else 1)
    clients = [
        asyncio.ensure_future(client(cluster, node_id, f"{node_id}-{place}", ends_at, pace))
        for node_id in cluster.client_homes
        for place in range(2)
    ]
    workers = Workers(cluster, ends_at, pace)
    trouble = FaultSchedule(cluster)
    await trouble.make(ends_at)
    async with asyncio.timeout(NOBODY_WAITS_S):
        await asyncio.gather(*clients)
        await workers.judge()
    await trouble.over()
    if len(cluster.ids) >= 3:
        await limp(cluster)
    await progress(cluster)
    cluster.check_log()
    workers.judge_queue()
    cluster.seen["answers held against the log"] += len(cluster.answers.told)
    cluster.seen["acknowledged"] += len(cluster.acknowledged)
    cluster.seen["refused"] += len(cluster.refused)
    cluster.seen["installs"] += cluster.installs
    cluster.seen["records in segments"] += sum(n.running.metrics.image_segment_records for n in cluster.nodes.values())
    cluster.seen["terms with a leader"] += len(cluster.leaders)
    cluster.seen["messages of replaced connections dropped"] += cluster.network.dropped
    cluster.seen["nodes that ended by themselves"] += len(cluster.ends)
    return cluster.loop.now - begun, cluster.seen


async def limp(cluster: SimulatedCluster) -> None:
    """Check that the cluster continues without needless elections when it loses one node, often the leader.

    The node is killed, partitioned in one or both directions, or partitioned from the leader only.
    """
    rng = random.Random(f"{cluster.seed} limping")
    leader = await cluster.elected(seconds=GOES_ON_S)
    victim = leader.id if rng.random() < 0.6 else rng.choice(cluster.ids)
    others = [node_id for node_id in cluster.ids if node_id != victim]
    how = rng.choice(("killed", "deaf", "mute", "isolated", "apart"))
    if how == "killed":
        cluster[victim].crash()
    for other in [leader.id] if how == "apart" and victim != leader.id else others:
        if how != "mute":
            cluster.network.block(other, victim)
        if how != "deaf":
            cluster.network.block(victim, other)
    term = (await cluster.elected(others, seconds=GOES_ON_S)).core.state.term
    for moment in ("at once", "later"):
        for node_id in others:
            with contextlib.suppress(OutcomeUnknown):  # the request may have gone to the lost node
                await cluster.write(node_id, f"{node_id} limps {moment}".encode(), GOES_ON_S)
            await cluster.write(node_id, f"{node_id} goes on {moment}".encode(), GOES_ON_S)
            await cluster.read(node_id, GOES_ON_S)
        await asyncio.sleep(LIMPS_S)
    terms = max(cluster[node_id].core.state.term for node_id in others) - term
    assert terms <= 1, f"{victim}, {how}, caused {terms} new terms in {LIMPS_S * 2} s"
    cluster.network.heal()
    if cluster[victim].replica is None:
        await cluster[victim].start()


async def progress(cluster: SimulatedCluster) -> None:
    """Check that every node serves requests and all converge within a bounded time once the faults have healed."""
    for node_id in cluster.ids:
        with contextlib.suppress(OutcomeUnknown):  # a snapshot install may hide the outcome
            await cluster.write(node_id, f"last-{node_id}".encode())
        await cluster.write(node_id, f"very-last-{node_id}".encode())
        await cluster.read(node_id)
    await cluster.until(cluster.settled)


async def client(cluster: SimulatedCluster, home: str, name: str, ends_at: float, pace: float) -> None:
    """Write and read sequentially. `pace` scales the pauses between requests."""
    rng = random.Random(f"{cluster.seed} {name}")
    number = 0
    while cluster.loop.now < ends_at:
        node_id = cluster.node_for(home, rng)
        if cluster[node_id].replica is None:
            await asyncio.sleep(0.02)
            continue
        number += 1
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            if rng.random() < 0.2:
                await cluster.read(node_id, rng.uniform(0.05, 4.0))
            else:
                await cluster.write(node_id, f"{name}-{number}".encode(), rng.uniform(0.05, 4.0))
        await asyncio.sleep(pace * rng.choice((0.0, 0.01, 0.05, 0.2)))
