"""A job says what it has cost, and its steps show each paid call and its wait for a limit."""

import asyncio
import time
from decimal import Decimal
from types import SimpleNamespace

import httpx2
import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import NotFoundError, StepContent
from runstate.llm import Meter
from runstate.llm.accounts import accounting
from runstate.llm.adapters.recording import replay
from tests.sdk.durable.model_calls.test_model_calls import REPLY, REQUEST, URL, World
from tests.sdk.support.workers import serving

CALL = Decimal("0.0026")


@pytest.fixture(params=["blocking", "async"])
def world(request, client, name):
    return World(client, name, request.param == "blocking")


def test_the_steps_of_a_job_add_up_to_its_cost_with_the_replies_that_it_could_not_use(world):
    async def program():
        await world.post()
        if world.sent < 3:
            raise ValueError("the reply is no JSON")

    world.connect(lambda _: httpx2.Response(200, json=REPLY), budget="5")
    world.run(program, attempts=3, backoff=0, keep_history="1d")
    steps = world.job.steps(content=True)
    assert [each.state for each in steps] == ["discarded", "discarded", "succeeded"]
    assert steps[0].content == StepContent(omitted="it was discarded")
    assert sum(Decimal(each.cost) for each in steps) == world.job.cost() == world.spent() == 3 * CALL


def test_a_plain_job_costs_the_calls_of_its_attempts_and_sub_agents_once(client, name):
    meter = Meter(name, budget="5", budgets={f"{name} run": {"limit": "1", "per": "run"}}, runstate=client)
    http = meter.client(transport=httpx2.MockTransport(lambda _: httpx2.Response(200, json=REPLY)))
    members = client.queue(f"{name} members", lambda _: http.post(URL, json=REQUEST).status_code)

    def lead(_):
        http.post(URL, json=REQUEST)
        if client.context().attempt == 1:
            raise ValueError("the reply is no JSON")
        members.gather([1, 2])

    job = client.queue(name, lead, backoff=0).send(1)
    assert asyncio.run(job.acost()) == 0
    with serving(client):
        job.result(HANG_SECONDS)
    assert (job.cost(), job.steps()) == (4 * CALL, [])


def test_the_cost_of_a_job_of_another_queue_is_not_found(client, name):
    job = client.queue(name).send(1)
    with pytest.raises(NotFoundError, match="belongs to queue"):
        client.queue(f"{name} other").job(job.id).cost()


def test_a_wait_for_a_limit_is_not_the_time_of_the_model(world, monkeypatch):
    skipped = []
    acquire_hold = accounting.acquire_hold

    def acquire_after_a_wait(*args, **options):
        skipped.append(600)
        return acquire_hold(*args, **options)

    def respond(_):
        skipped.append(100)
        return httpx2.Response(200, json=REPLY)

    async def program():
        await world.post()

    monkeypatch.setattr(accounting, "acquire_hold", acquire_after_a_wait)
    for module in (accounting, replay):
        monkeypatch.setattr(module, "clock", SimpleNamespace(monotonic=lambda: time.monotonic() + sum(skipped)))
    world.connect(respond, rpm=2)
    world.run(program)
    [call] = world.job.steps()
    assert (call.seconds // 100, call.waited_seconds // 100) == (1, 6)
