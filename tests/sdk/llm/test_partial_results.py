"""A handler may catch the error of a spent budget, and return what it has."""

import asyncio
import json

import httpx2
import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate import BudgetExceededError, ConfigError, Runstate, TaskFailedError, use
from runstate.llm import Meter
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving

REQUEST = {"model": "gpt-4o", "max_tokens": 50, "messages": [{"role": "user", "content": "Research tides"}]}
REPLY = {
    "choices": [{"message": {"role": "assistant", "content": "a finding"}, "finish_reason": "stop"}],
    "usage": {"prompt_tokens": 9, "completion_tokens": 200_000},  # $2
}


def test_job_that_may_catch_its_cap_succeeds_with_a_partial_result(shared_space):
    def research(_):
        findings = []
        try:
            for _ in range(2):
                reply = http.post("http://provider.test/v1/chat/completions", json=REQUEST)
                findings.append(reply.json()["choices"][0]["message"]["content"])
        except BudgetExceededError:
            return {"partial": findings}
        return {"complete": findings}

    provider = httpx2.MockTransport(lambda _: httpx2.Response(200, json=REPLY))
    with Runstate(**options(shared_space, run="research")) as client:
        meter = Meter("llm", budgets={"request": {"limit": "1", "per": "run"}}, provider="openai", runstate=client)
        job = client.queue("research", research, lease="10m", fail_at_cap=False).send("tides")
        with meter.client(transport=provider) as http, serving(client):
            assert job.result(HANG_SECONDS) == {"partial": ["a finding"]}


@pytest.fixture
def ask(cluster, monkeypatch):
    """Calls a model for a customer. Acme has spent its budget."""

    def call():
        return http.post("http://provider.test/v1/chat/completions", json=REQUEST).json()["choices"][0]["message"][
            "content"
        ]

    monkeypatch.setattr("runstate._core.runtime.reporting._reported", set())
    meter = Meter("llm", budgets={"per-customer": {"limit": "1", "by": "customer"}}, provider="openai")
    with meter.client(transport=httpx2.MockTransport(lambda _: httpx2.Response(200, json=REPLY))) as http:
        with customer("acme"):
            call()
        yield call


def customer(name):
    return use(runstate.child("request", key=name, tags={"customer": name}))


def careless(call, quote=str):
    def research(topic):
        try:
            return call()
        except BudgetExceededError as error:
            refusal = error
        return quote(refusal)

    return research


@pytest.mark.parametrize("durable", [False, True])
def test_a_queue_can_intend_to_go_on_after_a_caught_cap(ask, caplog, durable):
    research = runstate.once(careless(ask, lambda _: "partial"))
    queue = runstate.queue("research", lambda topic: research(topic), fail_at_cap=False, durable=durable)
    with serving(runstate), customer("acme"):
        assert [queue.send(topic).result(HANG_SECONDS) for topic in ("tides", "lakes")] == ["partial"] * 2
        assert research.forget("tides")  # so it was stored
    assert not caplog.records


@pytest.mark.parametrize("is_async", [False, True])
def test_a_caught_cap_fails_the_job_and_a_retry_gets_no_partial_result(ask, cluster, is_async):
    research = runstate.once(careless(ask, lambda _: "partial"))

    async def aresearch(topic):
        return await asyncio.to_thread(research, topic)

    queue = runstate.queue("research", aresearch if is_async else research)
    with serving(runstate), customer("acme"):
        with pytest.raises(TaskFailedError, match="BudgetExceededError") as failure:
            queue.send("tides").result(HANG_SECONDS)
        assert (failure.value.budget, failure.value.key, research.forget("tides")) == ("per-customer", "acme", False)


@pytest.mark.parametrize("quote", [str, repr, lambda error: {"notes": [json.dumps(f"Failed:\n{error}"[:40])]}])
@pytest.mark.parametrize("source", ["meter", "budget"])
def test_a_result_that_quotes_a_refusal_reaches_only_its_own_caller(ask, quote, source):
    call = ask if source == "meter" else runstate.budget("per-customer", reserve="0.5")(lambda: "a finding")
    cache = runstate.run("cache")
    inner = cache.once(careless(call, quote), name="inner")
    research = cache.once(lambda topic: inner(topic), name="outer")
    with customer("acme"):
        assert "acme" in str(research("tides"))
    with customer("globex"):
        assert research("tides") == "a finding"


@pytest.mark.parametrize("split", [{}, {"by": "customer"}], ids=["plain", "split"])
def test_a_fallback_that_only_names_the_budget_is_stored(cluster, caplog, split):
    premium = runstate.budget("premium", limit="0.30", reserve="0.20", **split)(lambda: "a finding")
    research = runstate.once(careless(premium, lambda error: {"over_budget": error.budget, "has": error.key}))
    with customer("acme"):
        premium()
        assert research("tides")["over_budget"] == "premium"
        assert research.forget("tides")  # so it was stored
    assert not caplog.messages


def test_a_fallback_that_names_a_customers_budget_is_not_shared(ask):
    research = runstate.run("cache").once(careless(ask, lambda error: {"over_budget": error.budget, "of": error.key}))
    with customer("acme"):
        assert research("tides") == {"over_budget": "per-customer", "of": "acme"}
    with customer("globex"):
        assert research("tides") == "a finding"


def test_a_sub_agents_refusal_is_not_shared_through_its_lead(ask):
    agents = runstate.queue("agents", careless(ask, repr), fail_at_cap=False)
    lead = runstate.run("cache").once(lambda topic: agents.gather([topic]), name="lead")
    with serving(runstate):
        with customer("acme"):
            assert "acme" in lead("tides")[0]
        with customer("globex"):
            assert lead("tides") == ["a finding"]


def test_an_error_that_quotes_a_customers_refusal_is_not_stored(ask):
    def fail(refusal):
        raise RuntimeError(f"the agent said: {refusal}")

    research = runstate.run("cache").once(careless(ask, fail), attempts=1)
    with customer("acme"), pytest.raises(RuntimeError):
        research("tides")
    with customer("globex"):
        assert research("tides") == "a finding"


def test_fail_at_cap_must_be_a_boolean():
    with pytest.raises(ConfigError, match="fail_at_cap: must be True or False"):
        runstate.queue("research", fail_at_cap="no")
