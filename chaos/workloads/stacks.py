"""Stacks workload: calls through `once`, `limit`, `slots` and `budget`, whose requests the SDK merges.

The workers share the quota, the pool and half of the keys, so a merged request often stops at one of them. Each worker
has its own budget, so that the calls of a killed worker leave no doubt about the spending of the others.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

from chaos.workloads import pool, quota
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import STACKS_BUDGET_PREFIX, Worker

NAME, QUOTA, POOL = "summary", "summary-calls", "summary-connections"
DECORATORS = 4
CALLS, WINDOW_SECONDS = 30, 4
SLOTS, LEASE_SECONDS = 3, 5
RESERVE, PRICE = Decimal("0.01"), Decimal("0.000417")  # dollars; the price is per token


async def work(worker: Worker) -> None:
    verbs, asked_ns = worker.verbs, time.monotonic_ns()
    key = str(worker.common_number()) if worker.rng.random() < 0.5 else worker.unique()

    @verbs.once(name=NAME, key=str, lease=LEASE_SECONDS, attempts=20)
    @verbs.limit(QUOTA, max=CALLS, per=WINDOW_SECONDS, mode="SLIDING")
    @verbs.slots(POOL, max=SLOTS, lease=LEASE_SECONDS)
    @verbs.budget(
        f"{STACKS_BUDGET_PREFIX}{worker.name}",
        limit=1_000,
        reserve=RESERVE,
        cost=lambda result: result["cost"],
        timeout=worker.rng.choice((None, 20)),  # with a timeout, the money is reserved through a hold
        on_expiry="release",  # a killed worker may have reserved for a call that it never recorded
    )
    async def summarize(key: str) -> dict[str, Any]:
        did, cost = worker.unique(), str(PRICE * worker.rng.randint(1, 20))
        worker.record("stacks.took", key=key, hold=did, units=1, asked_ns=asked_ns)
        await asyncio.sleep(worker.rng.uniform(0.05, 0.3))
        if time.monotonic_ns() < asked_ns + LEASE_SECONDS * 10**9:  # or else the lease may have expired
            worker.record("stacks.gave", hold=did)
        worker.record("stacks.returned", hold=did, cost=cost)
        return {"did": did, "cost": cost}

    worker.record("stacks.asked", key=key)
    worker.record("stacks.result", key=key, did=(await summarize(key))["did"])


def check(evidence: Evidence) -> Iterator[str]:
    """Check the results, the slots, the quota and the money, and that nothing is held at the end."""
    took = evidence.of("stacks.took")
    executed = {(fact["key"], fact["hold"]) for fact in took}
    results: dict[str, str] = {}
    for fact in evidence.of("stacks.result"):
        key, did = fact["key"], fact["did"]
        if (key, did) not in executed:
            yield f"key {key} has the result {did}, which none of its executions produced"
        if (first := results.setdefault(key, did)) != did:
            yield f"key {key} has two results, from executions {first} and {did}"
    if (had := pool.peak_held(took, evidence.of("stacks.gave"), LEASE_SECONDS)) > SLOTS:
        yield f"{had} calls had a slot at once, but the pool's capacity is {SLOTS}"
    yield from quota.check_window(took, CALLS, WINDOW_SECONDS)
    yield from _check_money(evidence)
    yield from _check_nothing_held(evidence)


def _check_money(evidence: Evidence) -> Iterator[str]:
    """A call is charged its cost, or its reservation if it was interrupted. A killed worker may not have paid."""
    costs = {fact["hold"]: Decimal(fact["cost"]) for fact in evidence.of("stacks.returned")}
    due: defaultdict[str, Decimal] = defaultdict(Decimal)
    for fact in evidence.of("stacks.took"):
        due[fact.worker] += costs.get(fact["hold"], RESERVE)
    survivors = evidence.survivors()
    for worker, total in due.items():
        row = evidence.budgets[f"{STACKS_BUDGET_PREFIX}{worker}"]
        spent, reserved = Decimal(row["spent"]), Decimal(row["reserved"])
        if spent > total or (worker in survivors and (spent < total or reserved)):
            yield f"the budget of {worker} reports {spent} spent and {reserved} reserved, but its calls cost {total}"


def _check_nothing_held(evidence: Evidence) -> Iterator[str]:
    """The slots of killed workers have expired by the end. Their keys may expire only when the next caller asks."""
    if evidence.of("stacks.took") and (slots := evidence.pools[POOL]["unitsInUse"]):
        yield f"{slots} slots are still held after all calls have ended"
    survivors = evidence.survivors()
    in_doubt = {f"{NAME}:{fact['key']}" for fact in evidence.of("stacks.asked") if fact.worker not in survivors}
    latest = {event["aggregate"]["id"]: event["type"] for event in evidence.events if event["type"].startswith("once.")}
    for key, kind in latest.items():
        if key.startswith(f"{NAME}:") and kind == "once.acquired" and key not in in_doubt:
            yield f"{key} is still held after all calls have ended"
