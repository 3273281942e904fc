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
from types import FrameType

from runstate_cluster.node import OutcomeUnknown, Unavailable
from runstate_cluster.storage.snapshot_settings import SnapshotSettings
from tests.simulation.cluster import SimulatedCluster, simulate
from tests.simulation.fault_schedule import FaultSchedule
from tests.simulation.work import Workers

TROUBLE_S = (5.0, 10.0, 10.0, 20.0, 60.0)
PACES = (1.0, 1.0, 5.0)
LATENCIES_S = ((0.0002, 0.002), (0.0002, 0.002), (0.001, 0.05), (0.01, 0.2))

REAL_SECONDS_MAX = 900  # of one seed: then it is stuck at one virtual moment
GOES_ON_S = 10.0  # within which work goes on without one node
LIMPS_S = 2.0
NOBODY_WAITS_S = 7_500.0  # when the trouble is over, for longer than a machine is suspended

# In two of three clusters the log is trimmed so early that who was away for a while needs an image.
EARLY = SnapshotSettings(
    every_s=0.3,
    kept_entries=10,
    chunk_bytes=20_000,
    window_chunks=2,
    transfer_log_bytes=100_000,
    stalled_s=5.0,
    retry_s=0.2,
    compare_every_s=2.0,
)


@dataclass
class Report:
    """What a seed was like. simulated_s: virtual seconds. seen: what happened how often, faults by their kind.
    failure: the trace of what it violated, "" for nothing.
    """

    seed: int
    simulated_s: float
    real_s: float
    seen: Counter[str]
    failure: str = ""


def attempt(seed: int) -> Report:
    """As `run`, in a process of a pool."""
    logging.disable()  # nodes that suffer say so all the time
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
    """Run a seed. Raises what it violates."""
    begun = time.perf_counter()
    limits = None if seed % 3 == 0 else EARLY
    simulated_s, seen = simulate(storm, seed=seed, size=5 if seed % 5 == 0 else 3, limits=limits)
    return Report(seed, simulated_s, time.perf_counter() - begun, seen)


async def storm(cluster: SimulatedCluster) -> tuple[float, Counter[str]]:
    """Returns the virtual seconds that it took, and what was seen."""
    begun = cluster.loop.now
    ends_at = begun + cluster.rng.choice(TROUBLE_S)
    cluster.network.latency_s = cluster.rng.choice(LATENCIES_S)
    cluster.may_end = set(cluster.ids)
    pace = cluster.rng.choice(PACES)
    clients = [
        asyncio.ensure_future(client(cluster, node_id, f"{node_id}-{place}", ends_at, pace))
        for node_id in cluster.ids
        for place in range(2)
    ]
    workers = Workers(cluster, ends_at, pace)
    trouble = FaultSchedule(cluster)
    await trouble.make(ends_at)
    async with asyncio.timeout(NOBODY_WAITS_S):
        await asyncio.gather(*clients)
        await workers.judge()
    await trouble.over()
    await limp(cluster)
    await progress(cluster)
    cluster.check_log()
    workers.judge_queue()
    cluster.seen["answers held against the log"] += len(cluster.answers.told)
    cluster.seen["acknowledged"] += len(cluster.acknowledged)
    cluster.seen["refused"] += len(cluster.refused)
    cluster.seen["installs"] += cluster.installs
    cluster.seen["terms with a leader"] += len(cluster.leaders)
    cluster.seen["messages of replaced connections dropped"] += cluster.network.dropped
    cluster.seen["nodes that ended by themselves"] += len(cluster.ends)
    return cluster.loop.now - begun, cluster.seen


async def limp(cluster: SimulatedCluster) -> None:
    """One node, often the leader, is gone, or cut off in one direction or both, or from the leader alone; the
    others go on all the same, and elect nobody without need.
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
            with contextlib.suppress(OutcomeUnknown):  # it may have been on its way to the one that is gone
                await cluster.write(node_id, f"{node_id} limps {moment}".encode(), GOES_ON_S)
            await cluster.write(node_id, f"{node_id} goes on {moment}".encode(), GOES_ON_S)
            await cluster.read(node_id, GOES_ON_S)
        await asyncio.sleep(LIMPS_S)
    terms = max(cluster[node_id].core.state.term for node_id in others) - term
    assert terms <= 1, f"{victim}, {how}, costs the others {terms} terms in {LIMPS_S * 2} s"
    cluster.network.heal()
    if cluster[victim].replica is None:
        await cluster[victim].start()


async def progress(cluster: SimulatedCluster) -> None:
    """Nothing is broken any more: every node serves and all become equal, within bounded time."""
    for node_id in cluster.ids:
        with contextlib.suppress(OutcomeUnknown):  # an image may come in between
            await cluster.write(node_id, f"last-{node_id}".encode())
        await cluster.write(node_id, f"very-last-{node_id}".encode())
        await cluster.read(node_id)
    await cluster.until(cluster.settled)


async def client(cluster: SimulatedCluster, node_id: str, name: str, ends_at: float, pace: float) -> None:
    """Writes and reads at one node, one after the other, for as long as it runs. pace: of its pauses."""
    rng = random.Random(f"{cluster.seed} {name}")
    number = 0
    while cluster.loop.now < ends_at:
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
