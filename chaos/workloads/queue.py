"""Queue workload: all workers submit and serve the same jobs, and some die in the middle of a job.

A job may restart after its worker dies. It must have one result, and each attempt must go to one worker.
"""

import asyncio
from collections.abc import Iterator

import runstate
from chaos.workloads.evidence import Evidence
from chaos.workloads.once import check_one_result
from chaos.workloads.worker import Worker
from runstate import Queue

NAME = "jobs"


def declare_queue(worker: Worker) -> Queue[int, dict[str, str]]:
    """Declare the queue with this worker's handler."""

    async def do(number: int) -> dict[str, str]:
        context = runstate.context()
        assert context is not None
        did = worker.unique()
        worker.record("queue.did", number=number, did=did, attempt=context.attempt)
        await asyncio.sleep(0.02)
        return {"did": did}

    return worker.verbs.queue(NAME, do, lease="5s", attempts=20, concurrency=3)


async def work(worker: Worker) -> None:
    number = worker.common_number()
    job = await worker.queue.asend(number)
    result = await job.aresult(timeout="40s")
    worker.record("queue.result", number=number, did=result["did"])


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each attempt ran once, and that each job has one result, produced by one of its attempts."""
    executions: dict[tuple[int, int], str] = {}
    for fact in evidence.of("queue.did"):
        first = executions.setdefault((fact["number"], fact["attempt"]), fact["did"])
        if first != fact["did"]:
            yield f"attempt {fact['attempt']} of job {fact['number']} was executed as both {first} and {fact['did']}"
    yield from check_one_result(evidence.of("queue.did"), evidence.of("queue.result"))
