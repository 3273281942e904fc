"""Partition workload: all workers send to the same few partitions, whose jobs often fail or postpone themselves.

The events give the exact order of all attempts. Independently, each result is the interval during which its handler
ran. The cluster accepted that result, so the worker definitely held the job throughout.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise

from chaos.harness.concurrency import Hold, peak_units
from chaos.workloads.evidence import Evidence
from chaos.workloads.queue import BACKOFF
from chaos.workloads.worker import Worker
from runstate import RetryLater

CAPS = {"ledger-a": 1, "ledger-b": 1, "ledger-c": 1, "tenant-a": 2, "tenant-b": 2}  # each cap has its own queue
FAILURE_SHARE, POSTPONED_SHARE = 0.2, 0.2  # of the attempts
RETURNS = ("task.retried", "task.postponed", "task.lapsed")
ENDS = ("task.succeeded", "task.failed")


def _partition(job: str) -> str:
    return job.partition("/")[0]


def declare_queues(worker: Worker) -> None:
    async def do(job: str) -> list[int]:
        began_ns, fate = time.monotonic_ns(), worker.rng.random()
        await asyncio.sleep(0.1 * CAPS[_partition(job)])  # long enough for a backlog to form
        if fate < FAILURE_SHARE:
            raise RuntimeError(job)
        if fate < FAILURE_SHARE + POSTPONED_SHARE:
            raise RetryLater(0.1)
        return [began_ns, time.monotonic_ns()]

    for cap in set(CAPS.values()):
        name = f"partitioned-{cap}"
        worker.queues[name] = worker.verbs.queue(
            name,
            do,
            partition=_partition,
            per_partition=cap,
            label=str,
            lease="3s",
            attempts=50,
            concurrency=3,
            backoff=BACKOFF,
        )


async def work(worker: Worker, cap: int) -> None:
    """Send a partition one job more than it may run, and wait for them."""
    partition = worker.rng.choice([name for name in CAPS if CAPS[name] == cap])
    jobs = [await worker.queues[f"partitioned-{cap}"].asend(f"{partition}/{worker.unique()}") for _ in range(cap + 1)]
    intervals = [await job.aresult(timeout="40s") for job in jobs]
    worker.record("partitions.results", partition=partition, intervals=intervals)


# ---------------------------------------------------------------------- checker


@dataclass
class _Partition:
    cap: int
    unfinished: list[str] = field(default_factory=list)  # in the order of submission
    running: set[str] = field(default_factory=set)
    started: set[str] = field(default_factory=set)


def _replay(evidence: Evidence) -> Iterator[tuple[str, str, _Partition]]:
    """Yield the type and task of each event of this workload, with the state of its partition before the event."""
    partitions = {name: _Partition(cap) for name, cap in CAPS.items()}
    for event in evidence.events:
        if (partition := partitions.get(_partition(event["payload"].get("label", "")))) is None:
            continue
        kind, task = event["type"], event["aggregate"]["id"]
        yield kind, task, partition
        if kind == "task.submitted":
            partition.unfinished.append(task)
        elif kind == "task.started":
            partition.running.add(task)
            partition.started.add(task)
        elif kind in RETURNS + ENDS:
            partition.running.discard(task)
            if kind in ENDS:
                partition.unfinished.remove(task)


def check(evidence: Evidence) -> Iterator[str]:
    """Check that jobs start in order and within the cap. With a cap of 1, the earlier jobs must have ended."""
    for kind, task, partition in _replay(evidence):
        if kind != "task.started":
            continue
        if len(partition.running) >= partition.cap:
            yield f"{task} started beside {', '.join(sorted(partition.running))}, but the cap is {partition.cap}"
        for earlier in partition.unfinished[: partition.unfinished.index(task)]:
            if partition.cap == 1 or earlier not in partition.started:
                yield f"{task} overtook {earlier}"
    yield from _check_handlers(evidence)


def _check_handlers(evidence: Evidence) -> Iterator[str]:
    holds: defaultdict[str, list[Hold]] = defaultdict(list)
    for fact in evidence.of("partitions.results"):
        name, intervals = fact["partition"], fact["intervals"]
        holds[name] += [Hold(began_ns, ended_ns, 1) for began_ns, ended_ns in intervals]
        if CAPS[name] == 1 and any(later < earlier for earlier, later in pairwise(intervals)):
            yield f"the jobs that {fact.worker} sent to {name} ran out of order"
    for name, found in holds.items():
        if (peak := peak_units(found)) > CAPS[name]:
            yield f"{peak} handlers of {name} ran at once, but its cap is {CAPS[name]}"


def check_coverage(evidence: Evidence) -> Iterator[str]:
    """Check that jobs had to wait for each cap, for a retry and for a postponed job."""
    seen = {
        (kind, partition.cap)
        for kind, _, partition in _replay(evidence)
        if len(partition.unfinished) > len(partition.running) >= partition.cap
    }
    for kind, cap in (("task.succeeded", 1), ("task.succeeded", 2), ("task.retried", 1), ("task.postponed", 1)):
        if (kind, cap) not in seen:
            yield f"no partition with a cap of {cap} had a backlog at a {kind} event"
