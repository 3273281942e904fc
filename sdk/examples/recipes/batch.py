"""An agent that pays for a provider's batch from a budget, and polls it without a worker. See ops/docs/recipes.md."""

from datetime import UTC, datetime, timedelta
from threading import Thread

import runstate

rs = runstate.Runstate()
rs.setup(budgets={"batches": {"limit": "100"}})
budget = rs.scopes.join("batches").budget("batches")
meter = runstate.llm.Meter("openai", budgets={"batches": {}})  # the one that meters the provider's client
states = iter(["in_progress", "completed"])  # stands for the provider


@runstate.step
def reserve(amount: str) -> str:
    return budget.reserve(amount=amount, settle_by=datetime.now(UTC) + timedelta(hours=30)).id


@runstate.step
def submit(file: str) -> str:
    # The meter refuses a batch outside such a block. This one charges nothing, because the reservation covers the cost.
    with meter.call("gpt-4o-mini", input_tokens=0, max_output_tokens=0):
        return "batch_17"  # pass runstate.context().key to the provider, so that a repeated step finds its batch


@runstate.step
def wait_for_cost(batch: str) -> str:
    if next(states) != "completed":
        raise runstate.RetryLater("1s")  # use minutes for a real batch
    return "12.50"


@runstate.step
def settle(reservation: str, cost: str) -> None:
    context = runstate.context()
    assert context is not None
    assert context.key is not None  # a step always has a key
    budget.reservation(reservation).settle(amount=cost, usage_key=context.key, final=True)


@runstate.agent("evaluations")
def evaluate(file: str) -> None:
    reservation = reserve("40")
    settle(reservation, wait_for_cost(submit(file)))


Thread(target=runstate.serve).start()
evaluate("prompts.jsonl")
print(budget.status()["available"])
runstate.finish()
