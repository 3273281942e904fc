"""Hook workload: jobs end in every way, and their queue's failure hook must follow each ending without success once.

A round waits until the cluster shows no unfinished hook for its job. The checker then counts the hook's jobs.
"""

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import Iterator

import runstate
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import RUN, Worker
from runstate._core.runtime.loop import run_async

NAME = "bookings"
POLL_SECONDS = 0.2
PATIENCE_SECONDS = 40.0
ENDINGS = ("error", "cancel", "stop", "deadline", "success")

_endings = itertools.cycle(ENDINGS)


async def serve(worker: Worker) -> None:
    """Define the queue and serve it, with a client of its own."""

    async def book(name: str) -> None:
        if name.startswith("error"):
            raise runstate.NonRetryableError("no seats")
        if not name.startswith("success"):
            await asyncio.sleep(PATIENCE_SECONDS)

    async def tell(failure: runstate.Failure[str]) -> None:
        worker.record("hooks.told", task=failure.job_id, name=failure.input, state=failure.state)

    with runstate.Runstate(run=RUN, holder=worker.name, timeout="40s") as client:
        queue = client.queue(NAME, book, lease="5s", attempts=100, concurrency=6)
        queue.on_failure(tell, lease="5s", attempts=100, backoff=0)
        worker.queues[NAME] = queue
        await client.aserve(handle_signals=False)


async def work(worker: Worker) -> None:
    if NAME not in worker.queues:
        return
    ending = next(_endings)
    name = f"{ending}-{worker.unique()}"
    request = worker.verbs.child("booking", deadline="2s" if ending == "deadline" else None)
    try:
        with runstate.use(request):
            job = await worker.queues[NAME].asend(name)
    except runstate.StoppedError:  # a fault has lasted beyond the deadline
        return
    await asyncio.sleep(worker.rng.uniform(0, 0.3))  # so that some jobs are running, and others not yet
    if ending == "cancel":
        await job.acancel()
    elif ending == "stop":
        await request.astop()
    until = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < until and not worker.stop.is_set():
        task = (await run_async(worker.space.request("GET", f"/tasks/{job.id}"))).body
        if "endedAt" in task and "hook" not in task:
            worker.record("hooks.settled", task=job.id, name=name, state=task["state"].lower())
            return
        await asyncio.sleep(POLL_SECONDS)


# ---------------------------------------------------------------------- checker


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each ending without success has one hook's job, which was told about it, and a success has none."""
    jobs = defaultdict(list)
    for event in evidence.events:
        if event["type"] == "task.submitted" and "hookFor" in event["payload"]:
            jobs[event["payload"]["hookFor"]].append(event["aggregate"]["id"])
    told = defaultdict(set)
    for fact in evidence.of("hooks.told"):
        told[fact["task"]].add((fact["name"], fact["state"]))
    for task, hook_ids in jobs.items():
        if len(hook_ids) > 1:
            yield f"{task} has {len(hook_ids)} hooks: {', '.join(hook_ids)}"
    for fact in evidence.of("hooks.settled"):
        task = fact["task"]
        expected = set() if fact["state"] == "succeeded" else {(fact["name"], fact["state"])}
        if told[task] != expected or bool(jobs.get(task)) != bool(expected):
            yield f"{task} ({fact['name']}) has {fact['state']}, but its hooks were told {sorted(told[task])}"


def check_coverage(evidence: Evidence) -> Iterator[str]:
    """Check that jobs have ended in every way."""
    seen = {fact["name"].partition("-")[0] for fact in evidence.of("hooks.settled")}
    for ending in ENDINGS:
        if ending not in seen:
            yield f"no job has ended by {ending}"
