"""Pool workload: workers never hold more slots than the capacity, measured at the workers.

A worker definitely holds a slot from the response until it releases the slot. If the worker dies or loses the lease,
the slot counts until the lease would have expired without a renewal.
"""

import asyncio
import time
from collections.abc import Iterable, Iterator

from chaos.harness.concurrency import Hold, peak_units
from chaos.history import Observation
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker

NAME, CAPACITY, LEASE_SECONDS = "browsers", 3, 4


async def prepare(worker: Worker) -> None:
    await worker.client.pools.ensure(NAME, capacity=CAPACITY)


async def work(worker: Worker) -> None:
    hold, units, asked_ns = worker.unique(), worker.rng.choice((1, 1, 2)), time.monotonic_ns()
    lease = await worker.run.pool(NAME).acquire(units=units, lease_seconds=LEASE_SECONDS, timeout_ms=20_000)
    worker.record("pool.took", hold=hold, units=units, asked_ns=asked_ns)
    await asyncio.sleep(0.03)
    if not lease.is_lost:
        worker.record("pool.gave", hold=hold)
    await lease.release()


def check(evidence: Evidence) -> Iterator[str]:
    """Check that the slots held at once never exceed the capacity."""
    if (had := peak_held(evidence.of("pool.took"), evidence.of("pool.gave"), LEASE_SECONDS)) > CAPACITY:
        yield f"{had} slots were held at once, but the pool's capacity is {CAPACITY}"


def peak_held(took: Iterable[Observation], gave: Iterable[Observation], lease_seconds: int) -> int:
    """Return the largest number of units that workers definitely held at once."""
    gave_ns = {fact["hold"]: fact.at_ns for fact in gave}
    holds = []
    for fact in took:
        until_ns = gave_ns.get(fact["hold"], fact["asked_ns"] + lease_seconds * 10**9)
        if until_ns > fact.at_ns:
            holds.append(Hold(fact.at_ns, until_ns, fact["units"]))
    return peak_units(holds)
