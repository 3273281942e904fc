"""A customer's cap is reported with attributes, and affects no other customer."""

import asyncio

import pytest

from runstate import BudgetExceededError, TaskFailedError, use
from tests.sdk.support.workers import serving


@pytest.fixture
def ask(client, name):
    """A paid function. The customer acme has spent its cap."""
    ask = client.budget(name, reserve=1, limit=1, by="customer")(lambda topic: f"notes on {topic}")
    with use(client.child(tags={"customer": "acme"})):
        ask("rivers")
    return ask


def test_cap_reaches_the_caller_through_a_task_group_and_a_gather(client, name, ask):
    @client.queue(f"{name} steps")
    async def step(topic):
        async with asyncio.TaskGroup() as group:
            group.create_task(asyncio.to_thread(ask, topic))

    request = client.queue(name, lambda topic: step.gather([topic], name="steps", need=1))
    with serving(client), use(client.child(tags={"customer": "acme"})), pytest.raises(TaskFailedError) as raised:
        request("tides")
    (inner,) = step.failed()
    assert str(inner).startswith("BudgetExceededError: ")
    assert "ExceptionGroup" in inner.traceback
    for error in (raised.value, inner):
        assert (error.code, error.cause_code, error.attempts) == ("TASK_FAILED", "INSUFFICIENT_BUDGET", 1)
        assert (error.budget, error.key) == (name, "acme")


def test_cap_leaves_no_trace_on_a_shared_key(client, name, ask):
    fetch = client.run(f"{name} cache").once(lambda topic: ask(topic), name="fetch", attempts=1)
    with use(client.child(tags={"customer": "acme"})), pytest.raises(BudgetExceededError) as raised:
        fetch("tides")
    assert (raised.value.budget, raised.value.key) == (name, "acme")
    with use(client.child(tags={"customer": "globex"})):
        assert fetch("tides") == "notes on tides"
