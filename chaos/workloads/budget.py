"""Budget workload: money is reserved before it is spent, settled once despite retries, and kept within the limit.

The workers spend one budget until it is exhausted, then move to the next. At the end, the cluster's total must equal
the settlements to the cent. If a worker died during a settlement, that amount counts either in full or not at all.
"""

from collections import defaultdict
from collections.abc import Iterator

from chaos.harness.concurrency import NEVER_NS, Hold, peak_units
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import CAPS_BUDGET_PREFIX, HOLDS_BUDGET_PREFIX, STACKS_BUDGET_PREFIX, Worker, format_cents
from runstate import BudgetExceededError
from runstate.handles.budgets import BudgetReservation

LIMIT_MINOR, RESERVED_MINOR = 500, 40


async def work(worker: Worker) -> None:
    name = f"llm-{worker.budget_number}"
    await worker.client.budgets.ensure(name, currency="USD", scale=2, limit=format_cents(LIMIT_MINOR))
    try:
        held = await worker.run.budget(name).reserve(amount=format_cents(RESERVED_MINOR))
    except BudgetExceededError:
        worker.budget_number += 1
        return
    await spend(worker, name, LIMIT_MINOR, held)


async def spend(worker: Worker, name: str, limit_minor: int, held: BudgetReservation) -> None:
    """Settle part of a reservation and void the rest, or occasionally void all of it."""
    use, reserved_minor = worker.unique(), int(held.reserved_minor)
    worker.record("budget.reserved", budget=name, use=use, minor=reserved_minor, limit=limit_minor)
    if worker.rng.random() < 0.2:
        worker.record("budget.charging", budget=name, use=use, minor=0)
        await held.void(usage_key=use)
        worker.record("budget.charged", budget=name, use=use, minor=0)
        return
    cost_minor = worker.rng.randrange(1, reserved_minor)
    worker.record("budget.charging", budget=name, use=use, minor=cost_minor)
    for _ in range(2):  # the retry must not charge again
        await held.settle(amount=format_cents(cost_minor), usage_key=use)
    worker.record("budget.charged", budget=name, use=use, minor=cost_minor)
    await held.void(usage_key=f"{use} rest")


def check(evidence: Evidence) -> Iterator[str]:
    """Check that reserved plus spent money never exceeds the limit, and that the total spent is exact."""
    charging = {fact["use"]: fact for fact in evidence.of("budget.charging")}
    charged = {fact["use"] for fact in evidence.of("budget.charged")}
    limits = {fact["budget"]: fact["limit"] for fact in evidence.of("budget.reserved")}
    holds: defaultdict[str, list[Hold]] = defaultdict(list)
    for fact in evidence.of("budget.reserved"):
        ended = charging.get(fact["use"])
        spent = ended["minor"] if ended is not None and fact["use"] in charged else 0
        # The reservation of a killed worker stays active.
        until_ns = NEVER_NS if ended is None else ended.at_ns
        holds[fact["budget"]].append(Hold(fact.at_ns, until_ns, fact["minor"], spent))
    for name, found in holds.items():
        if (had := peak_units(found)) > limits[name]:
            limit = format_cents(limits[name])
            yield f"{format_cents(had)} of {name} was reserved or spent at once, but its limit is {limit}"
    for name in sorted(holds.keys() - evidence.budgets.keys()):
        yield f"budget {name} is missing from the cluster"
    for name, row in evidence.budgets.items():
        if name.startswith((HOLDS_BUDGET_PREFIX, STACKS_BUDGET_PREFIX, CAPS_BUDGET_PREFIX)):
            continue
        of_it = [fact for fact in charging.values() if fact["budget"] == name]
        sure = sum(fact["minor"] for fact in of_it if fact["use"] in charged)
        unknown = [fact["minor"] for fact in of_it if fact["use"] not in charged]
        if int(row["spentMinor"]) - sure not in subset_sums(unknown):
            yield f"{name} reports {row['spentMinor']} cents spent, but {sure} were settled and {unknown} are in doubt"


def subset_sums(amounts: list[int]) -> set[int]:
    """Return the sum of every subset of the amounts."""
    found = {0}
    for amount in amounts:
        found |= {one + amount for one in found}
    return found
