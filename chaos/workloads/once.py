"""Once workload: all workers request the same keys, concurrently and again later, and must get the same result."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from chaos.history import Observation
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker


def research(worker: Worker) -> Callable[[int], Awaitable[dict[str, Any]]]:
    """Return the `once` function that all workers call."""

    async def do(number: int) -> dict[str, Any]:
        did = worker.unique()
        worker.record("once.did", number=number, did=did)
        await asyncio.sleep(0.02)
        return {"did": did}

    return worker.verbs.once(do, name="research", lease="5s", attempts=20)


async def work(worker: Worker) -> None:
    number = worker.common_number()
    result = await research(worker)(number)
    worker.record("once.result", number=number, did=result["did"])


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each key has one result, produced by an execution for that key."""
    return check_one_result(evidence.of("once.did"), evidence.of("once.result"))


def check_one_result(done: list[Observation], seen: list[Observation]) -> Iterator[str]:
    """Check that each number has one result, which comes from one of its possibly several executions."""
    tries = {(fact["number"], fact["did"]) for fact in done}
    results: dict[int, str] = {}
    for fact in seen:
        first = results.setdefault(fact["number"], fact["did"])
        if first != fact["did"]:
            yield f"number {fact['number']} has two results, from executions {first} and {fact['did']}"
        if (fact["number"], fact["did"]) not in tries:
            yield f"number {fact['number']} has the result {fact['did']}, which none of its executions produced"
