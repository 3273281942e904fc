"""Queue workload: all workers submit and serve the same jobs, and some die in the middle of a job.

A job may restart after its worker dies. It must have one result, and each attempt must go to one worker.

Jobs with negative numbers go to a second queue, where they often fail or time out. Workers retry them concurrently,
which starts new generations. Only a failed job can be retried, so these jobs also have at most one result.
`checks/generations.py` checks the cluster's own record of the generations.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress

import runstate
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker
from runstate import Backoff, ConflictError, Job, NonRetryableError, Queue, TaskFailedError
from runstate._core.work.job_context import JOB

NAME, FLAKY_NAME = "jobs", "flaky-jobs"
BACKOFF = Backoff(0.05, max=0.5)  # the default would soon exceed the time limit of a round
ATTEMPT_SECONDS = 1.0
FAILURE_SHARE, TIMEOUT_SHARE = 0.5, 0.15  # of the attempts in the flaky queue
RETRIES_PER_ROUND = 2  # a bulk retry picks up the jobs that still fail


def declare_queue(worker: Worker) -> Queue[int, dict[str, str]]:
    """Declare the queue with this worker's handler."""

    async def do(number: int) -> dict[str, str]:
        context = runstate.context()
        assert context is not None
        did = worker.unique()
        worker.record("queue.did", number=number, did=did, attempt=context.attempt)
        await asyncio.sleep(0.02)
        return {"did": did}

    return worker.verbs.queue(NAME, do, lease="5s", attempts=20, concurrency=3, backoff=BACKOFF)


def declare_flaky_queue(worker: Worker) -> Queue[int, dict[str, str]]:
    """Declare the queue whose attempts fail, finish after their timeout, or succeed."""

    async def do(number: int) -> dict[str, str]:
        context = runstate.context()
        assert context is not None
        did, fate = worker.unique(), worker.rng.random()
        await _begin_attempt(worker, number, did)
        if fate < FAILURE_SHARE:
            raise NonRetryableError(did)
        if fate < FAILURE_SHARE + TIMEOUT_SHARE:
            with suppress(asyncio.CancelledError):
                await context.signal.wait()
            worker.record("queue.late", did=did)
        return {"did": did}

    return worker.verbs.queue(
        FLAKY_NAME, do, lease="5s", attempts=2, concurrency=3, backoff=BACKOFF, timeout=ATTEMPT_SECONDS
    )


async def _begin_attempt(worker: Worker, number: int, did: str) -> None:
    """Record the attempt and its fencing number, and try any token that this worker has of the previous generation."""
    context = JOB.get()  # the public context names neither the task nor its token
    assert context is not None
    job, token = context.delivery.message, context.delivery.lease.body["token"]
    task, path = job["taskId"], f"/messages/{job['id']}"
    worker.record("queue.did", number=number, did=did, attempt=job["attempt"], task=task, retry_of=job.get("retryOf"))
    worker.task_tokens[task] = path, token
    renewed = await worker.post(f"{path}/renew", {"token": token})
    worker.record("queue.fenced", task=task, attempt=job["attempt"], generation=renewed["generation"])
    if job.get("retryOf") in worker.task_tokens:
        old_path, old_token = worker.task_tokens[job["retryOf"]]
        for each in (old_path, path):
            completion = {"token": old_token, "result": {"payload": {"did": "stale"}}}
            await worker.post_stale("queue.stale", f"{each}/complete", completion)


async def work(worker: Worker) -> None:
    number = worker.common_number()
    job = await worker.queue.asend(number)
    result = await job.aresult(timeout="40s")
    worker.record("queue.result", number=number, did=result["did"])


async def work_and_retry(worker: Worker) -> None:
    """Run flaky jobs, alone or in a gather, and retry their failures."""
    number = -(worker.common_number() // 2)
    if worker.rng.random() < 0.7:
        job = await worker.flaky_queue.asend(number)
        await _retry_while_failing(worker, number, job, await _wait(worker, number, job))
        return
    numbers = [number, number - 1]  # the run often has these keys too, or gets them soon
    outcomes = await worker.flaky_queue.agather(numbers, timeout="40s", return_exceptions=True)
    for each, outcome in zip(numbers, outcomes, strict=True):
        if not isinstance(outcome, TaskFailedError):
            worker.record("queue.gathered", number=each, did=outcome["did"])
        else:
            worker.record("queue.gather_failed", task=outcome.job.id)
            await _retry_while_failing(worker, each, outcome.job, outcome.job.id)


async def _wait(worker: Worker, number: int, job: Job[dict[str, str]]) -> str | None:
    """Wait for a job, and return the ID of its task if it failed."""
    asked_ns = time.monotonic_ns()
    try:
        result = await job.aresult(timeout="40s")
    except TaskFailedError:
        worker.record("queue.failed", task=job.id, asked_ns=asked_ns)
        return job.id
    worker.record("queue.result", number=number, did=result["did"], task=job.id)
    return None


async def _retry_while_failing(worker: Worker, number: int, job: Job[dict[str, str]], failed: str | None) -> None:
    for _ in range(RETRIES_PER_ROUND):
        if failed is None:
            return
        await _retry(worker, job, failed)
        failed = await _wait(worker, number, job)


async def _retry(worker: Worker, job: Job[dict[str, str]], failed: str) -> None:
    way = worker.rng.random()
    if way < 0.3:
        asked_ns = time.monotonic_ns()
        worker.record("queue.retried_all", count=await worker.flaky_queue.aretry_failed(), asked_ns=asked_ns)
        return
    with suppress(ConflictError):  # another worker has retried the job, and it has succeeded
        await job.aretry()
    worker.record("queue.retried", task=failed, latest=job.id)
    if way < 0.6:  # as a second client would that saw the same failure
        response = await worker.post(f"/tasks/{failed}/retry", {})
        worker.record("queue.successor", task=failed, successor=response["taskId"])


# ---------------------------------------------------------------------- checker


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each attempt ran once, and that each job has one result, produced in time by one of its attempts."""
    executions: dict[tuple[int, str | None, int], str] = {}
    for fact in evidence.of("queue.did"):
        first = executions.setdefault((fact["number"], fact.told.get("task"), fact["attempt"]), fact["did"])
        if first != fact["did"]:
            yield f"attempt {fact['attempt']} of job {fact['number']} was executed as both {first} and {fact['did']}"
    results: dict[int, str] = {}
    for fact in evidence.of("queue.result"):
        first = results.setdefault(fact["number"], fact["did"])
        if first != fact["did"]:
            yield f"number {fact['number']} has two results, from executions {first} and {fact['did']}"
    yield from _check_origins(evidence)
    yield from _check_failures(evidence)


def _check_origins(evidence: Evidence) -> Iterator[str]:
    """Check that each result comes from a timely attempt at its own task, which has no other outcome."""
    tasks = {(fact["number"], fact["did"]): fact.told.get("task") for fact in evidence.of("queue.did")}
    late = {fact["did"] for fact in evidence.of("queue.late")}
    failed = {fact["task"] for fact in evidence.of("queue.failed") + evidence.of("queue.gather_failed")}
    for fact in evidence.of("queue.result") + evidence.of("queue.gathered"):
        number, did = fact["number"], fact["did"]
        if (number, did) not in tasks:
            yield f"number {number} has the result {did}, which none of its executions produced"
            continue
        task = tasks[number, did]
        if did in late:
            yield f"number {number} has the result {did}, which was returned after its attempt had ended"
        if fact.told.get("task", task) != task:
            yield f"{fact['task']} has the result {did} of another generation, {task}"
        if task in failed:
            yield f"{task} both failed and has the result {did}"


def _check_failures(evidence: Evidence) -> Iterator[str]:
    """Check that no call got the failure of a generation that was replaced before the call began."""
    replaced: defaultdict[str | None, list[int]] = defaultdict(list)
    for fact in evidence.of("queue.retried"):
        replaced[fact["task"]].append(fact.at_ns)
    for fact in evidence.of("queue.did"):
        replaced[fact.told.get("retry_of")].append(fact.at_ns)
    for fact in evidence.of("queue.failed") + evidence.of("queue.gather_failed"):
        replaced[fact["task"]] += [
            bulk.at_ns for bulk in evidence.of("queue.retried_all") if bulk["asked_ns"] > fact.at_ns
        ]
    for fact in evidence.of("queue.failed"):
        if any(at_ns < fact["asked_ns"] for at_ns in replaced[fact["task"]]):
            yield f"{fact.worker} got the failure of {fact['task']} in a call that began after it was retried"
