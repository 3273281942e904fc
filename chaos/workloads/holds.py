"""Holds workload: each call takes tokens, a slot and money together, and then settles what it used.

Each call is charged exactly its cost, or its reservation if its worker was killed. The workers spend one small budget
until it is exhausted, so calls often wait for money that is only reserved. A call's name is its `model` label, which
identifies its charges in the events.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Any

from chaos.history import Observation
from chaos.workloads import pool, quota
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import HOLDS_BUDGET_PREFIX, Worker
from runstate import BudgetExceededError
from runstate._core.runtime.loop import run_async
from runstate.limits.holds import Hold, acquire_hold

QUOTA, POOL = "provider:tokens", "provider:concurrency"
TOKENS, ESTIMATE, WINDOW_SECONDS = 80, 6, 4
SLOTS, LEASE_SECONDS = 3, 4
LIMIT, RESERVE, PRICE = Decimal("0.12"), Decimal("0.0304"), Decimal("0.001217")  # dollars; the price is per token


async def prepare(worker: Worker) -> None:
    await worker.client.quotas.ensure(QUOTA, units_per_window=TOKENS, window_seconds=WINDOW_SECONDS, mode="SLIDING")
    await worker.client.pools.ensure(POOL, capacity=SLOTS)


async def acquire(worker: Worker, run_id: str, needs: Mapping[str, Any], call: str) -> Hold:
    """Wait for the hold of a call. It is charged if its lease expires."""
    return await run_async(
        acquire_hold(
            worker.space,
            run_id,
            needs,
            label=call,
            timeout_ms=20_000,
            lease_seconds=LEASE_SECONDS,
            charge_on_expiry=True,
            model=call,
        )
    )


async def work(worker: Worker) -> None:
    number, call = worker.holds_budget_number, worker.unique()
    budget = f"{HOLDS_BUDGET_PREFIX}{number}"
    await worker.client.budgets.ensure(budget, currency="USD", scale=2, limit=str(LIMIT))
    needs = {
        "quotas": [{"name": QUOTA, "units": ESTIMATE}],
        "pools": [{"name": POOL, "units": 1}],
        "budgets": [{"name": budget, "reserve": str(RESERVE)}],
    }
    asked_ns, tokens = time.monotonic_ns(), worker.rng.randint(0, ESTIMATE)
    worker.record("holds.asked", hold=call, budget=budget)
    try:
        hold = await acquire(worker, worker.run.id, needs, call)
    except BudgetExceededError:
        worker.holds_budget_number = max(worker.holds_budget_number, number + 1)
        return
    worker.record("holds.took", hold=call, asked_ns=asked_ns, units=1, tokens=tokens)
    await asyncio.sleep(worker.rng.uniform(0.2, 0.6))
    if not hold.lease.is_lost:
        worker.record("holds.gave", hold=call)
    cost = str(tokens * PRICE)
    worker.record("holds.settling", hold=call, cost=cost)
    used = {"quotas": [{"name": QUOTA, "units": tokens}], "budgets": [{"name": budget, "amount": cost}]}
    await run_async(hold.settle(used))


def check(evidence: Evidence) -> Iterator[str]:
    """Check the slots, the tokens that were actually used, and the money."""
    took = evidence.of("holds.took")
    if (had := pool.peak_held(took, evidence.of("holds.gave"), LEASE_SECONDS)) > SLOTS:
        yield f"{had} holds had a slot at once, but the pool's capacity is {SLOTS}"
    yield from quota.check_window(took, TOKENS, WINDOW_SECONDS)
    yield from _check_money(evidence)


def charges(evidence: Evidence) -> defaultdict[tuple[str, str], Decimal]:
    """Return what the events say that each call was charged in each budget."""
    charged: defaultdict[tuple[str, str], Decimal] = defaultdict(Decimal)
    for event in evidence.events:
        facts = event["payload"]
        if event["type"] == "budget.settled" and "model" in facts:
            charged[facts["model"], facts["name"]] += Decimal(facts["charged"]) - Decimal(facts.get("replaced", 0))
    return charged


def _check_money(evidence: Evidence) -> Iterator[str]:
    charged = charges(evidence)
    spent: defaultdict[str, Decimal] = defaultdict(Decimal)
    for fact, allowed in allowed_charges(evidence, "holds"):
        call, budget = fact["hold"], fact["budget"]
        spent[budget] += charged[call, budget]
        if charged[call, budget] not in allowed:
            yield f"call {call} was charged {charged[call, budget]}, not {' or '.join(map(str, allowed))}"
    for name, total in spent.items():
        row = evidence.budgets[name]
        if (Decimal(row["spent"]), Decimal(row["reserved"])) != (total, Decimal(0)):
            yield f"{name} reports {row['spent']} spent and {row['reserved']} reserved, but its calls cost {total}"
        if total > LIMIT:
            yield f"{total} of {name} was spent, but its limit is {LIMIT}"


def allowed_charges(evidence: Evidence, workload: str) -> Iterator[tuple[Observation, list[Decimal]]]:
    """Yield each request for a hold in a workload, with the amounts that its call may have been charged."""
    survivors = evidence.survivors()
    took = {fact["hold"] for fact in evidence.of(f"{workload}.took")}
    costs = {fact["hold"]: Decimal(fact["cost"]) for fact in evidence.of(f"{workload}.settling")}
    for fact in evidence.of(f"{workload}.asked"):
        call, survived = fact["hold"], fact.worker in survivors
        if call in costs:  # a worker retries its settlement for as long as it lives
            allowed = [costs[call]] if survived else [costs[call], RESERVE]
        elif call in took:
            allowed = [RESERVE]
        else:  # a worker withdraws a request that it has given up
            allowed = [Decimal(0)] if survived else [Decimal(0), RESERVE]
        yield fact, allowed
