"""Money: reserved before it is spent, settled once however often that is told, and never more than there is.

A budget is spent by all together until nothing is left of it; then everybody goes on to the next one. At the end the
books must balance to the cent: what the cluster calls spent is what was settled, and of what nobody knows the end (its
worker died while it settled) all or nothing.
"""

from collections import defaultdict
from collections.abc import Iterator

from chaos.evidence import Evidence
from chaos.harness.concurrency import NEVER_NS, Hold, most
from chaos.workloads.worker import Worker, major
from runstate import BudgetExceededError
from runstate.handles.reservations import BudgetReservation

LIMIT_MINOR, RESERVED_MINOR = 500, 40


async def work(worker: Worker) -> None:
    name = f"llm-{worker.budget_number}"
    await worker.client.budgets.ensure(name, currency="USD", scale=2, limit=major(LIMIT_MINOR))
    try:
        held = await worker.run.budget(name).reserve(amount=major(RESERVED_MINOR))
    except BudgetExceededError:
        worker.budget_number += 1
        return
    await spend(worker, name, LIMIT_MINOR, held)


async def spend(worker: Worker, name: str, limit_minor: int, held: BudgetReservation) -> None:
    """Use what is reserved: now and then nothing of it, else a part, and the rest goes back."""
    use, reserved_minor = worker.unique(), int(held.reserved_minor)
    worker.note("budget.reserved", budget=name, use=use, minor=reserved_minor, limit=limit_minor)
    if worker.dice.random() < 0.2:
        worker.note("budget.charging", budget=name, use=use, minor=0)
        await held.void(usage_key=use)
        worker.note("budget.charged", budget=name, use=use, minor=0)
        return
    cost_minor = worker.dice.randrange(1, reserved_minor)
    worker.note("budget.charging", budget=name, use=use, minor=cost_minor)
    for _ in range(2):  # told twice, and charged once
        await held.settle(amount=major(cost_minor), usage_key=use)
    worker.note("budget.charged", budget=name, use=use, minor=cost_minor)
    await held.void(usage_key=f"{use} rest")


def check(evidence: Evidence) -> Iterator[str]:
    """Reserved and spent never pass the limit, and the sum spent is exact."""
    charging = {fact["use"]: fact for fact in evidence.of("budget.charging")}
    charged = {fact["use"] for fact in evidence.of("budget.charged")}
    limits = {fact["budget"]: fact["limit"] for fact in evidence.of("budget.reserved")}
    holds: defaultdict[str, list[Hold]] = defaultdict(list)
    for fact in evidence.of("budget.reserved"):
        ended = charging.get(fact["use"])
        spent = ended["minor"] if ended is not None and fact["use"] in charged else 0
        # One whose worker died stays reserved.
        until_ns = NEVER_NS if ended is None else ended.at_ns
        holds[fact["budget"]].append(Hold(fact.at_ns, until_ns, fact["minor"], spent))
    for name, found in holds.items():
        if (had := most(found)) > limits[name]:
            yield f"{major(had)} were reserved and spent at once of {name}, which has {major(limits[name])}"
    for name in sorted(holds.keys() - evidence.budgets.keys()):
        yield f"the cluster knows nothing of {name}"
    for name, row in evidence.budgets.items():
        of_it = [fact for fact in charging.values() if fact["budget"] == name]
        sure = sum(fact["minor"] for fact in of_it if fact["use"] in charged)
        unknown = [fact["minor"] for fact in of_it if fact["use"] not in charged]
        if int(row["spentMinor"]) - sure not in sums(unknown):
            yield f"{row['spentMinor']} are spent of {name}; {sure} were settled, and {unknown} perhaps"


def sums(amounts: list[int]) -> set[int]:
    """What some of them can come to."""
    found = {0}
    for amount in amounts:
        found |= {one + amount for one in found}
    return found
