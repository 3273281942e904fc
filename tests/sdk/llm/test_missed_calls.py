"""The model calls that `Meter.instrument` sees but cannot charge, and those to its further servers."""

import asyncio
import json
import urllib.error
import urllib.request
from decimal import Decimal

import aiohttp
import httpx2
import pytest

import runstate
from runstate import ConfigError
from runstate.llm import Meter, refusal_of
from tests.sdk.llm.test_instrument import CHAT, REQUEST
from tests.sdk.llm.test_instrument import meter as meter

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
    meter.instrument(provider.url, strict=False)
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
    ],
)
def test_a_call_that_cannot_be_charged_is_reported_and_refused_if_strict(meter, caplog, url, body, cause):
    meter.instrument(strict=False)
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


@pytest.mark.parametrize("limit", ["rpm", "concurrency", "budget"])
@pytest.mark.parametrize("is_stored", [False, True])
def test_a_request_without_a_model_is_refused_if_a_model_has_a_limit(cluster, meter, limit, is_stored):
    limited = cluster.meter(budget=None, models={"gpt-4o": {limit: 1}})
    if is_stored:
        with limited.call("gpt-4o", input_tokens=1, max_output_tokens=1):
            limited = Meter("llm", runstate=cluster.server.client())
    limited.instrument("https://a.test")
    with pytest.raises(ConfigError, match="bypasses models=") as refused:
        post("https://a.test/v1/responses", {"prompt": {"id": "pmpt_1"}})
    assert refusal_of(refused.value) is refused.value


def test_a_request_without_a_model_is_only_reported_if_the_program_says_so(cluster, meter, caplog):
    cluster.meter(budget=None, models={"gpt-4o": {"rpm": 1}}, unmetered="warn").instrument("https://a.test")
    post("https://a.test/v1/responses", {"prompt": {"id": "pmpt_1"}})
    assert ["bypasses models=" in message for message in caplog.messages] == [True]


def test_a_strict_meter_refuses_other_servers_unless_they_have_a_meter(cluster, meter):
    meter.instrument("https://a.test", strict=True)
    with pytest.raises(ConfigError, match="does not know that server"):
        post("https://b.test" + CHAT)
    (other := Meter("other", runstate=cluster.rs)).instrument("https://b.test")
    post("https://b.test" + CHAT)
    other.uninstrument()


def test_a_further_server_goes_to_the_default_meter_unless_another_names_it(cluster, meter, monkeypatch):
    monkeypatch.setenv("ANTHROPIC_FOUNDRY_BASE_URL", "https://foundry.test/anthropic")
    meter.instrument()
    post(AZURE + CHAT)
    post("https://foundry.test" + CHAT)
    post(AZURE + "/speechtotext/transcriptions:transcribe", {})
    (other := Meter("other", runstate=cluster.rs)).instrument(AZURE)
    post(AZURE + CHAT)
    other.uninstrument()
    assert cluster.settled() == Decimal("0.02")


@pytest.mark.parametrize(
    ("options", "path", "model", "refusal"),
    [
        ({"budgets": {"customers": {"limit": "5", "by": "customer"}}}, CHAT, "gpt-4o", "has no such tag"),
        ({}, CHAT, "private", "price"),
        ({"unmetered": "error"}, "/v1/images/generations", "dall-e-3", "is not metered"),
    ],
    ids=["without the tag", "without a price", "unmetered"],
)
def test_a_call_to_a_further_server_that_cannot_be_charged_is_refused(cluster, meter, options, path, model, refusal):
    cluster.meter(provider="openai", **options).instrument()
    with pytest.raises(runstate.RunstateError, match=refusal):
        post(AZURE + path, {**REQUEST, "model": model})


def test_a_call_to_a_further_server_needs_a_slot(cluster, meter):
    cluster.meter(provider="openai", concurrency=1, timeout=0).instrument()
    with cluster.rs.slots("llm:concurrency", max=1), pytest.raises(runstate.TimeoutError, match="llm:concurrency"):
        post(AZURE + CHAT)


def test_a_call_to_a_further_server_is_charged_under_another_budget_too(cluster, meter):
    meter.instrument()
    with cluster.rs.budget("team", reserve="0.02", limit=1):
        post(AZURE + CHAT)
    assert cluster.settled() == Decimal("0.01")


def test_a_call_to_a_further_server_is_charged_while_a_metered_transport_exists_elsewhere(cluster, meter):
    meter.instrument()
    with meter.transport():
        post(AZURE + CHAT)
    assert cluster.settled() == Decimal("0.01")
