"""Cancellation workload: once a cancellation is acknowledged, no later request receives the task."""

import time
from collections.abc import Iterator

from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker

NAME = "drafts"


async def prepare(worker: Worker) -> None:
    await worker.client.mailboxes.ensure(NAME)


async def work(worker: Worker) -> None:
    drafts = worker.run.mailbox(NAME)
    task = await drafts.submit({}, key=worker.unique())
    if worker.rng.random() < 0.5:
        ended = await task.cancel()
        if ended["state"] == "CANCELLED":  # another worker may have completed it first
            worker.record("cancel.told", task=task.id)
    asked_ns = time.monotonic_ns()
    given = await drafts.admit(lease_seconds=5)
    if given is not None:
        worker.record("cancel.given", task=given.task.id, asked_ns=asked_ns)
        await given.delivery.complete()


def check(evidence: Evidence) -> Iterator[str]:
    """Check that no task was delivered to a request that began after its cancellation was acknowledged."""
    told = {fact["task"]: fact.at_ns for fact in evidence.of("cancel.told")}
    for fact in evidence.of("cancel.given"):
        if fact["asked_ns"] > told.get(fact["task"], fact["asked_ns"]):
            late_s = (fact["asked_ns"] - told[fact["task"]]) / 1e9
            yield f"{fact['task']} was delivered to {fact.worker}, which polled {late_s:.3f} s after the cancellation"
