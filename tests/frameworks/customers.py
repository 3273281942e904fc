"""Eight customers of one worker, one of them at its cap, and a provider that gives each its own replies."""

import asyncio
import json
import re
from collections import defaultdict
from dataclasses import dataclass, replace
from decimal import Decimal

import runstate
from chaos.harness.waiting import eventually
from chaos.testbed.llm_provider import Provider
from tests.frameworks.recipe_workers import EXPECTED_WARNINGS
from tests.quiet import assert_quiet

PAYING = ("Acme", "Globex", "Initech", "Umbrella", "Wonka", "Cyberdyne", "Tyrell")
CAPPED = "Hooli"
# One more than the slots of the largest default limiter in a Python framework, which is AnyIO's for threads.
CAPPED_JOBS = 41
BUDGETS = {"customers": {"limit": "50", "by": "customer"}}
AT_CAP = f"budget 'customers[{CAPPED}]' has 0"
APPROVAL = "approval"


@dataclass(frozen=True)
class Call:
    """A model call, as the provider's log or a job's history has it."""

    text: str
    tool_arguments: list[dict]
    input_tokens: int
    output_tokens: int

    @classmethod
    def from_step(cls, step):
        arguments = [json.loads(call.arguments) for call in step.content.tool_calls]
        text = step.content.text if step.output_tokens else ""  # that of an embedding is only a summary
        return cls(text, arguments, step.input_tokens, step.output_tokens or 0)


class CustomerProvider(Provider):
    """Gives each call its own token counts, and holds its response until the test releases it.

    It rejects a prompt that names several customers, and a call beyond a customer's script.

    Attributes:
        script: Given a customer, returns the fields of the `Behavior` of each of its calls.
        calls: The calls of each customer.
        streamed: Those that have asked for a stream.
        released: How many of each customer's calls may get their response.
    """

    def __init__(self):
        super().__init__()
        self.script = None
        self.calls = defaultdict(list)
        self.streamed = []
        self.released = 0

    def behavior_for(self, body, behavior):
        customers = [customer for customer in (*PAYING, CAPPED) if customer in json.dumps(body)]
        if len(customers) != 1:
            raise ValueError(f"the prompt names {customers}")
        calls = self.calls[customers[0]]
        turns = self.script(customers[0])
        if len(calls) == len(turns):
            raise ValueError(f"{customers[0]} has made all its calls")
        number = self.stats()["calls"]
        tokens = {"input_tokens": 1000 + 100 * number, "output_tokens": 20 + number}
        behavior = replace(behavior, **tokens | turns[len(calls)])
        arguments = [behavior.tool_arguments] if behavior.tool else []
        calls.append(Call(behavior.text or "", arguments, behavior.input_tokens, behavior.output_tokens))
        if body.get("stream"):
            self.streamed.append(calls[-1])
        return replace(behavior, payers=customers, tokens_per_chunk=1, chunk_delay_seconds=0.01)

    async def generate(self, body, behavior):
        turn = len(self.calls[behavior.payers[0]])
        while turn > self.released:
            await asyncio.sleep(0.02)


def serve_customers(worker, provider, client, stages):
    """Take a job of each paying customer through the worker's queue `clerks`, check the bills, and return the jobs.

    Each of a job's `stages` is `APPROVAL`, or a model call, given as the number of jobs that can have it in flight.
    """
    runstate.setup(budgets=BUDGETS)
    client.budgets.update("customers", key=CAPPED, limit=0)
    _expect_refusals(worker, [_send(CAPPED) for _ in range(CAPPED_JOBS)])

    jobs = {customer: _send(customer) for customer in PAYING}
    for stage in stages:
        if stage == APPROVAL:
            _approve(worker, jobs)
        else:
            _release_calls(worker, provider, jobs.values(), stage)
    _wait_for_state(worker, jobs.values(), "succeeded")

    scripted = sum(len(provider.script(customer)) for customer in PAYING)
    assert provider.stats()["requests"] == scripted, provider.stats()
    charged = {
        key["key"]: (Decimal(key["spent"]), Decimal(key["reserved"])) for key in client.budgets.keys("customers")
    }
    billed = {customer: (provider.bills[customer], 0) for customer in PAYING} | {CAPPED: (0, 0)}
    assert charged == billed, (charged, billed)
    assert_quiet(worker.output(), *EXPECTED_WARNINGS, re.escape(AT_CAP))
    return jobs


def _send(customer):
    with runstate.use(runstate.child("ticket", tags={"customer": customer})):
        return runstate.agent("clerks").send(f"Refund the last order of {customer}.")


def _approve(worker, jobs):
    _wait_for_state(worker, jobs.values(), "delayed")
    for customer, job in jobs.items():
        (question,) = job.questions()
        assert customer in question.data, (customer, question.data)
        question.answer(True)


def _release_calls(worker, provider, jobs, count):
    """Once the jobs' next calls fill the slots, add a job of the capped customer, and let the provider respond."""

    def are_in_flight():
        return sum(len(provider.calls[customer]) > provider.released for customer in PAYING) == count

    _wait_for_state(worker, jobs, "running")
    _wait_for(worker, are_in_flight)
    capped = _send(CAPPED)
    _wait_for_state(worker, [capped], "running", "failed")
    provider.released += 1
    _expect_refusals(worker, [capped])


def _expect_refusals(worker, jobs):
    _wait_for_state(worker, jobs, "failed")
    for job in jobs:
        error = job.status().error
        assert AT_CAP in error, error


def _wait_for_state(worker, jobs, *states):
    for job in jobs:
        _wait_for(worker, lambda job=job: job.status().state in (*states, "failed"))
        status = job.status()
        assert status.state != "failed" or "failed" in states, status.error


def _wait_for(worker, condition):
    eventually(lambda: not worker.alive or condition(), what=worker.log_tail)
    assert worker.alive, worker.output()
