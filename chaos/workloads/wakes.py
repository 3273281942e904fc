"""Wake workload: a job postpones itself for a day until it is approved, and its sender approves and wakes it once.

Approvals are files, which stand for the application's database. The handler of a racing job finds no approval, and
then keeps running until the wake has been acknowledged.
"""

import asyncio
import time
from collections.abc import Iterator

from chaos.workloads.evidence import Evidence
from chaos.workloads.queue import BACKOFF
from chaos.workloads.worker import Worker
from runstate import RetryLater

NAME = "approvals"
POLL_SECONDS = 0.1
RACE_SECONDS = 2.0  # how long the sender and the handler wait for each other


def _mark(worker: Worker, job: str, step: str) -> None:
    (worker.folder / NAME / f"{job}.{step}").touch()


async def _is_marked(worker: Worker, job: str, step: str, wait_seconds: float = 0.0) -> bool:
    path, until = worker.folder / NAME / f"{job}.{step}", time.monotonic() + wait_seconds
    while not path.exists():
        if time.monotonic() >= until:
            return False
        await asyncio.sleep(POLL_SECONDS)
    return True


def declare_queues(worker: Worker) -> None:
    async def do(job: str) -> None:
        if await _is_marked(worker, job, "approved"):
            return
        _mark(worker, job, "checked")
        if job.startswith("racing"):
            await _is_marked(worker, job, "woken", RACE_SECONDS)
        raise RetryLater("24h")

    (worker.folder / NAME).mkdir(exist_ok=True)
    worker.queues[NAME] = worker.verbs.queue(NAME, do, lease="3s", attempts=50, concurrency=3, backoff=BACKOFF)


async def work(worker: Worker) -> None:
    name = f"{worker.rng.choice(('racing', 'plain'))}-{worker.unique()}"
    job = await worker.queues[NAME].asend(name)
    await _is_marked(worker, name, "checked", RACE_SECONDS)
    await asyncio.sleep(worker.rng.uniform(0, 0.5))
    _mark(worker, name, "approved")
    await job.awake()
    worker.record("wakes.woke", task=job.id)
    _mark(worker, name, "woken")
    await job.aresult(timeout="20s")


# ---------------------------------------------------------------------- checker


def steps_of(evidence: Evidence, kind: str) -> dict[str, str]:
    """Return the events of the tasks that `kind` observed, as words. `slept` is a postponement with a delay."""
    steps = {fact["task"]: "" for fact in evidence.of(kind)}
    for event in evidence.events:
        if (task := event["aggregate"]["id"]) in steps:
            slept = event["type"] == "task.postponed" and event["payload"]["delayMs"]
            steps[task] += " slept" if slept else f" {event['type'].removeprefix('task.')}"
    return steps


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each woken job succeeded, and that no delay ended without a wake."""
    for task, steps in steps_of(evidence, "wakes.woke").items():
        if "succeeded" not in steps:
            yield f"the wake of {task} was lost:{steps}"
        if "slept started" in steps:
            yield f"{task} started during its delay:{steps}"


def check_coverage(evidence: Evidence) -> Iterator[str]:
    """Check that wakes reached both a delayed job and a handler that was about to postpone its job."""
    found = steps_of(evidence, "wakes.woke").values()
    for state, pattern in (("delayed", "slept woken"), ("running", "started woken postponed")):
        if not any(pattern in steps for steps in found):
            yield f"no wake took effect on a {state} job"
