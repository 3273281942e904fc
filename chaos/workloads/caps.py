"""Caps workload: each call reserves from a budget per run and a budget per customer, in one hold.

The workers share requests, and both caps are small, so calls wait for keys and exhaust them. Each call is charged as in
the holds workload, and must count in exactly the two keys of its run.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from decimal import Decimal

from chaos.workloads import holds
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import CAPS_BUDGET_PREFIX, Worker
from runstate import BudgetExceededError
from runstate._core.runtime.loop import run_async

PER_RUN, PER_CUSTOMER = f"{CAPS_BUDGET_PREFIX}request", f"{CAPS_BUDGET_PREFIX}customer"
BUDGETS = {PER_RUN: {"limit": "0.04", "per": "run"}, PER_CUSTOMER: {"limit": "0.05", "by": "customer"}}
LIMITS = {name: Decimal(budget["limit"]) for name, budget in BUDGETS.items()}
REQUESTS_PER_CUSTOMER = 3


async def work(worker: Worker) -> None:
    await worker.verbs.asetup(budgets=BUDGETS)
    number, call = worker.common_number() // 4, worker.unique()
    customer = f"customer-{number // REQUESTS_PER_CUSTOMER}"
    child = {"parentId": worker.run.id, "key": f"capped-{number}", "tags": {"customer": customer}}
    run_id = (await worker.post("/scopes", child))["id"]
    worker.record("caps.asked", hold=call, keys={PER_RUN: run_id, PER_CUSTOMER: customer})
    needs = {"budgets": [{"name": name, "reserve": str(holds.RESERVE)} for name in LIMITS]}
    try:
        hold = await holds.acquire(worker, run_id, needs, call)
    except BudgetExceededError:
        return
    worker.record("caps.took", hold=call)
    await asyncio.sleep(worker.rng.uniform(0.1, 0.3))
    cost = str(worker.rng.randint(1, 10) * holds.PRICE)
    worker.record("caps.settling", hold=call, cost=cost)
    await run_async(hold.settle({"budgets": [{"name": name, "amount": cost} for name in LIMITS]}))


def check(evidence: Evidence) -> Iterator[str]:
    """Check the charge of each call, and that each key has the sum of its calls and stays within its limit."""
    charged = holds.charges(evidence)
    expected: defaultdict[tuple[str, str], Decimal] = defaultdict(Decimal)
    for fact, allowed in holds.allowed_charges(evidence, "caps"):
        amounts = {charged[fact["hold"], name] for name in LIMITS}
        if len(amounts) > 1 or not amounts <= set(allowed):
            yield f"call {fact['hold']} was charged {sorted(map(str, amounts))}, not {' or '.join(map(str, allowed))}"
        for name, key in fact["keys"].items():
            expected[name, key] += charged[fact["hold"], name]
    rows = [(name, row) for name in LIMITS.keys() & evidence.budgets.keys() for row in evidence.budgets[name]["byKey"]]
    stored = defaultdict(Decimal, {(name, row["key"]): Decimal(row["spent"]) for name, row in rows})
    for name, key in sorted(expected.keys() | stored.keys()):
        if stored[name, key] != expected[name, key]:
            yield f"{name}[{key}] reports {stored[name, key]} spent, but its calls cost {expected[name, key]}"
        if expected[name, key] > LIMITS[name]:
            yield f"{expected[name, key]} of {name}[{key}] was spent, but its limit is {LIMITS[name]}"
