"""The model calls that `Meter.instrument` sees but cannot charge, and those to its further servers."""

import asyncio
import json
import urllib.error
import urllib.request
from contextlib import nullcontext
from decimal import Decimal

import aiohttp
import httpx2
import pytest

import runstate
from runstate import ConfigError, TaskFailedError
from runstate.llm import Meter, refusal_of
from tests.sdk.llm.test_instrument import CHAT, REQUEST
from tests.sdk.llm.test_instrument import meter as meter
from tests.sdk.support.workers import serving

AZURE = "https://acme.cognitiveservices.azure.com"
USAGE = {"prompt_tokens": 0, "completion_tokens": 1000}  # one cent with gpt-4o


def with_urllib(url, proxies=None, path=CHAT):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler(proxies or {}))
    opener.open(url + path, json.dumps(REQUEST).encode()).close()


def with_aiohttp(url):
    async def post():
        async with aiohttp.ClientSession() as session, session.post(url + CHAT, json=REQUEST) as reply:
            await reply.read()

    asyncio.run(post())


def post(url, body=REQUEST):
    """Send a request to a function that stands for every server."""
    with httpx2.Client(transport=httpx2.MockTransport(lambda _: httpx2.Response(200, json={"usage": USAGE}))) as http:
        http.post(url, json=body)


@pytest.mark.parametrize(("library", "call"), [("requests, urllib or boto3", with_urllib), ("aiohttp", with_aiohttp)])
def test_another_library_is_reported_once_and_refused_if_strict(provider, meter, caplog, library, call):
    meter.instrument(provider.url)
    call(provider.url)
    call(provider.url)
    (warning,) = caplog.messages
    server = provider.url.removeprefix("http://")
    assert f"calls to {server} are neither limited nor charged, because instrument() cannot meter {library}" in warning
    meter.instrument(provider.url, strict=True)
    with pytest.raises(ConfigError, match=f"refused under strict=True.*{library}") as refused:
        call(provider.url)
    assert (refusal_of(refused.value), len(provider.requests)) == (refused.value, 2)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_the_server_behind_a_proxy_is_recognized(provider, meter, scheme):
    meter.instrument(f"{scheme}://gateway.test", strict=True)
    with pytest.raises(ConfigError, match=r"calls to gateway\.test are refused.*cannot meter requests"):
        with_urllib(f"{scheme}://gateway.test", {scheme: provider.url})


def test_another_library_passes_quietly_if_a_meter_charges_it(cluster, provider, meter, caplog):
    meter.instrument(provider.url, strict=True)
    with meter.call("gpt-4o", input_tokens=100):
        with_urllib(provider.url)
    with meter.endpoint(provider.url) as url:
        with_aiohttp(url)
    assert (len(provider.requests), "WARNING" in caplog.text) == (2, False)


@pytest.mark.parametrize(
    ("url", "body", "cause"),
    [
        ("https://llm.example.test" + CHAT, REQUEST, "does not know that server"),
        ("https://llm.example.test/v1/responses", {"prompt": {"id": "pmpt_1"}}, "does not know that server"),
        ("https://ollama.com/api/chat", REQUEST, "does not understand POST /api/chat"),
        ("https://api.mistral.ai/v1/conversations", {"inputs": "Hi"}, "POST /v1/conversations"),
        (AZURE + CHAT, {**REQUEST, "model": "private"}, "model 'private' has no known price"),
    ],
)
def test_a_call_that_cannot_be_charged_is_reported_and_refused_if_strict(meter, caplog, url, body, cause):
    meter.instrument()
    post(url, body)
    assert [cause in message for message in caplog.messages] == [True]
    meter.instrument(strict=True)
    with pytest.raises(ConfigError, match=cause):
        post(url, body)


def test_another_library_is_named_on_an_unknown_server_and_a_later_url_stays_strict(provider, meter):
    meter.instrument(strict=True)
    for _ in range(2):
        with pytest.raises(ConfigError, match="cannot meter requests"):
            with_urllib(provider.url)
        meter.instrument(provider.url)


def test_a_chat_service_on_an_instrumented_server_is_no_model(provider, meter):
    meter.instrument(provider.url, strict=True)
    with pytest.raises(urllib.error.HTTPError, match="404") as sent:
        with_urllib(provider.url, path="/channels/17/messages")
    sent.value.close()
    with pytest.raises(ConfigError, match="/channels/17/messages names no model, so it has no price"):
        post(provider.url + "/channels/17/messages", {"text": "Hi"})


def test_a_request_without_a_model_is_reported_if_models_have_limits(cluster, meter, caplog):
    limited = cluster.meter(models={"gpt-4o": {"budget": 1}}, prices={"": {"input": 1, "output": 1}})
    limited.instrument("https://a.test")
    post("https://a.test/v1/responses", {"prompt": {"id": "pmpt_1"}})
    assert ["bypasses models=" in message for message in caplog.messages] == [True]
    limited.instrument("https://a.test", strict=True)
    with pytest.raises(ConfigError, match="bypasses models="):
        post("https://a.test/v1/responses", {"prompt": {"id": "pmpt_1"}})


def test_a_strict_meter_refuses_other_servers_unless_they_have_a_meter(cluster, meter):
    meter.instrument("https://a.test", strict=True)
    with pytest.raises(ConfigError, match="does not know that server"):
        post("https://b.test" + CHAT)
    (other := Meter("other", runstate=cluster.rs)).instrument("https://b.test")
    post("https://b.test" + CHAT)
    other.uninstrument()


def test_a_further_server_is_charged_without_refusing_what_passed_before(cluster, meter, monkeypatch):
    monkeypatch.setenv("ANTHROPIC_FOUNDRY_BASE_URL", "https://foundry.test/anthropic")
    cluster.meter(unmetered="error").instrument()
    post(AZURE + CHAT)
    post("https://foundry.test" + CHAT)  # at a guessed price
    post(AZURE + CHAT, {**REQUEST, "model": "private"})
    post(AZURE + "/speechtotext/transcriptions:transcribe", {})
    (other := Meter("other", runstate=cluster.rs)).instrument(AZURE)
    post(AZURE + CHAT)
    other.uninstrument()
    assert cluster.settled() == Decimal("0.02")


@pytest.mark.parametrize("place", ["plain", "agent", "strict"])
@pytest.mark.parametrize("obstacle", ["tag", "slot", "slot of the job"])
def test_a_call_to_a_further_server_bypasses_only_a_limit_that_its_caller_cannot_meet(
    cluster, meter, caplog, obstacle, place
):
    def ask(_):
        with rs.slots("llm:concurrency") if obstacle == "slot" else nullcontext():
            post(AZURE + CHAT)

    rs = cluster.rs
    rs.setup(slots={"llm:concurrency": {"max": 1}})
    budgets = {"customers": {"limit": "5", "by": "customer"}} if obstacle == "tag" else None
    cluster.meter(provider="openai", concurrency=1, timeout=0, budgets=budgets).instrument(strict=place == "strict")
    slots = {"slots": "llm:concurrency"} if obstacle == "slot of the job" else {}
    queue = (rs.agent if place == "agent" else rs.queue)("asks", ask, attempts=1, **slots)
    refusal = "has no such tag" if obstacle == "tag" else "llm:concurrency"
    with serving(rs), nullcontext() if place == "plain" else pytest.raises(TaskFailedError, match=refusal):
        queue(None)
    bypassed = "bypass budget 'customers'" if obstacle == "tag" else "bypass pool 'llm:concurrency'"
    assert (cluster.settled(), bypassed in caplog.text) == ((Decimal("0.01"), True) if place == "plain" else (0, False))


def test_a_call_to_a_further_server_needs_no_budget_and_takes_a_slot_while_one_is_free(cluster, meter, caplog):
    budgets = {"customers": {"limit": "5", "by": "customer"}}
    cluster.meter(provider="openai", concurrency=2, budget=None, budgets=budgets).instrument()
    with cluster.rs.slots("llm:concurrency", max=2):
        post(AZURE + CHAT)
    with runstate.use(cluster.rs.child("request", tags={"customer": "acme"})):
        post(AZURE + CHAT)
    [warning] = caplog.messages
    assert ("their run lacks the tag 'customer'" in warning, cluster.rs.spent("customers")) == (True, Decimal("0.01"))


def test_a_handle_that_charges_the_budget_of_a_further_server_is_reported(cluster, meter, caplog):
    def charge():
        reservation = cluster.rs.scope(cluster.rs.run_id()).budget("llm").reserve(amount="0.01")
        reservation.settle(amount="0.01", usage_key="call")

    meter.instrument()
    post("https://api.openai.com" + CHAT)
    charge()
    assert caplog.text == ""
    post(AZURE + CHAT)
    charge()
    assert "If these are the same calls, they are charged twice" in caplog.text


@pytest.mark.parametrize(
    ("place", "cents"),
    [("budget", 2), ("queue", 2), ("call", 1), ("limit", 1), ("agent", 3), ("once", 3), ("strict", 3)],
)
def test_a_further_server_is_left_to_a_program_that_charges_the_call(cluster, meter, place, cents):
    def ask():
        post(AZURE + CHAT)  # one cent, if the meter charges it

    rs = cluster.rs
    rs.setup(budgets={"llm": "5"})
    meter.instrument(strict=place == "strict")
    if place in ("queue", "agent", "once"):
        work = rs.once(ask, name="ask") if place == "once" else ask
        define = rs.queue if place == "queue" else rs.agent
        queue = define("asks", lambda _: work(), budget={"name": "llm", "reserve": "0.02"})
        with serving(rs):
            queue(None)
    elif place == "call":
        with meter.call("gpt-4o", input_tokens=1, max_output_tokens=1000) as call:
            ask()
            call.report_usage(input_tokens=0, output_tokens=1000)
    elif place == "limit":
        rs.limit("asks", ask, max=10, per="minute", cost="reported")()
    else:
        rs.budget("llm", ask, reserve="0.02")()
    assert cluster.settled() == Decimal(cents) / 100
