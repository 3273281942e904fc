"""Once workload: all workers request the same keys, concurrently and again later, and must get the same result.

Workers also forget the keys with odd numbers, which starts a new generation. Even numbers keep one result forever.
`checks/generations.py` checks the cluster's own record of the generations.
"""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from chaos.history import Observation
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker
from runstate.limits.once.decorator import OnceFunction

NAME = "research"
LEASE_SECONDS = 5


def key_of(number: int) -> str:
    """Return the cluster's key for a call of `research`."""
    return f"{NAME}:{number}"


def research(worker: Worker) -> OnceFunction[[int], Awaitable[dict[str, Any]]]:
    """Return the `once` function that all workers call."""

    async def do(number: int) -> dict[str, Any]:
        result = _execute(worker, number)
        await asyncio.sleep(0.02)
        return result

    return worker.verbs.once(do, name=NAME, key=str, lease=LEASE_SECONDS, attempts=20)


def _execute(worker: Worker, number: int) -> dict[str, Any]:
    did = worker.unique()
    worker.record("once.did", number=number, did=did)
    return {"did": did}


async def work(worker: Worker) -> None:
    await _call(worker, worker.common_number())


async def _call(worker: Worker, number: int) -> None:
    asked_ns = time.monotonic_ns()
    result = await research(worker)(number)
    worker.record("once.result", number=number, did=result["did"], asked_ns=asked_ns)


async def work_and_forget(worker: Worker) -> None:
    """Forget a result that other workers are using, and request it again."""
    number = worker.common_number() | 1
    await _call(worker, number)
    if worker.rng.random() < 0.5:
        await _forget(worker, number)
    else:
        await _send_late_requests(worker, number)
    await _call(worker, number)


async def _forget(worker: Worker, number: int) -> None:
    call = worker.unique()
    worker.record("once.forgetting", number=number, call=call)
    worker.record("once.forgot", call=call, deleted=await research(worker).aforget(number))


async def _send_late_requests(worker: Worker, number: int) -> None:
    """Run two generations over HTTP, and repeat requests of earlier ones as a network that delays them would."""
    target = {"scopeId": worker.run.id, "key": key_of(number)}
    await _forget(worker, number)  # so that the first request usually finds nothing, and the second finds a result
    completion = None
    for _ in range(2):
        call, request_key = worker.unique(), worker.space.new_key()
        worker.record("once.forgetting", number=number, call=call)
        response = await worker.post("/once/forget", target, request_key)
        worker.record("once.forgot", call=call, deleted=response["state"] == "FORGOTTEN")
        completion = await _run_generation(worker, number, target, completion)
        await worker.post("/once/forget", target, request_key)


async def _run_generation(
    worker: Worker, number: int, target: dict[str, Any], earlier: dict[str, Any] | None
) -> dict[str, Any] | None:
    """Acquire and complete the key, and return the completion request, or None if the key was not open.

    `earlier` is the completion request of a forgotten generation. It is repeated before and during the new hold.
    """
    if earlier is not None:
        await worker.post_stale("once.stale", "/once/complete", earlier)
    holder = {"holder": worker.name, "holderSession": worker.name, "leaseSeconds": LEASE_SECONDS}
    asked_ns = time.monotonic_ns()
    acquired = await worker.post("/once/acquire", target | holder)
    if acquired["state"] != "ACQUIRED":
        return None
    result = _execute(worker, number)
    if earlier is not None:
        await worker.post_stale("once.stale", "/once/complete", earlier)
    completion = {**target, "token": acquired["token"], "result": result}
    await worker.post("/once/complete", completion)
    worker.record("once.result", number=number, did=result["did"], asked_ns=asked_ns)
    return completion


# ---------------------------------------------------------------------- checker


@dataclass(frozen=True)
class Forget:
    """One forget call. If its outcome is unknown, `deleted` is None and the call may take effect at any later time."""

    began_ns: int
    ended_ns: float
    deleted: bool | None


@dataclass(frozen=True)
class _Result:
    """One result: when its execution began, when a caller first had it, and when the last call that got it began."""

    did: str
    executed_ns: int
    first_seen_ns: int
    last_asked_ns: int


def forgets_by_number(evidence: Evidence) -> defaultdict[int, list[Forget]]:
    """Return the forget calls for each number."""
    ends = {fact["call"]: (fact.at_ns, fact["deleted"]) for fact in evidence.of("once.forgot")}
    forgets: defaultdict[int, list[Forget]] = defaultdict(list)
    for fact in evidence.of("once.forgetting"):
        forgets[fact["number"]].append(Forget(fact.at_ns, *ends.get(fact["call"], (math.inf, None))))
    return forgets


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each call got the result of a generation that was current during the call."""
    executed = {(fact["number"], fact["did"]): fact.at_ns for fact in evidence.of("once.did")}
    seen: defaultdict[tuple[int, str], list[Observation]] = defaultdict(list)
    for fact in evidence.of("once.result"):
        seen[fact["number"], fact["did"]].append(fact)
    results: defaultdict[int, list[_Result]] = defaultdict(list)
    for (number, did), facts in seen.items():
        if (number, did) in executed:
            last_asked_ns = max(fact["asked_ns"] for fact in facts)
            results[number].append(_Result(did, executed[number, did], facts[0].at_ns, last_asked_ns))
        else:
            yield f"number {number} has the result {did}, which none of its executions produced"
    forgets = forgets_by_number(evidence)
    for number, found in results.items():
        yield from _check_one_forget_per_change(number, found, forgets[number])
        yield from _check_forgotten_results(number, found, forgets[number])


def _check_one_forget_per_change(number: int, results: list[_Result], forgets: list[Forget]) -> Iterator[str]:
    """Check that a separate forget call explains each change of the result.

    That call takes effect after the last call that got the old result began, and before the new one is computed. These
    windows follow each other, so it is optimal to give each the overlapping call that ends first.
    """
    unused = sorted((one for one in forgets if one.deleted is not False), key=lambda one: one.ended_ns)
    for old, new in pairwise(sorted(results, key=lambda one: one.executed_ns)):
        after_ns, before_ns = max(old.executed_ns, old.last_asked_ns), new.executed_ns
        cause = next((one for one in unused if max(one.began_ns, after_ns) < min(one.ended_ns, before_ns)), None)
        if cause is None:
            yield f"number {number} has two results, from executions {old.did} and {new.did}, with no forget between"
        else:
            unused.remove(cause)


def _check_forgotten_results(number: int, results: list[_Result], forgets: list[Forget]) -> Iterator[str]:
    for result in results:
        if any(result.first_seen_ns < one.began_ns and one.ended_ns < result.last_asked_ns for one in forgets):
            yield f"number {number} returned the result {result.did} to a call that began after it was forgotten"
