"""`Meter.instrument`: which requests it meters, and that it charges each of them once."""

import asyncio
import json
import subprocess
import sys
from decimal import Decimal

import httpx
import httpx2
import pytest

from runstate import BudgetExceededError, ConfigError
from runstate.llm import Meter, requests, servers
from runstate.llm.adapters import instrument
from tests.sdk.support.fixtures import cases

CHAT = "/v1/chat/completions"
REQUEST = {"model": "gpt-4o", "max_tokens": 50, "messages": [{"role": "user", "content": "Name a river."}]}


@pytest.fixture
def meter(cluster, monkeypatch):
    monkeypatch.setattr(instrument, "_instrumented", {})
    monkeypatch.setattr(instrument, "_handed_out", set())
    for name in (*servers.VARIABLES, *servers.FURTHER_VARIABLES):
        monkeypatch.delenv(name, raising=False)
    yield (made := cluster.meter(provider="openai", concurrency=1, timeout=0))  # so a second charge would fail at once
    made.uninstrument()


def ask(url, client=None):
    with client or httpx2.Client(verify=False) as http:
        return http.post(url + CHAT, json=REQUEST).raise_for_status()


def hiding(transport):
    return httpx2.Client(transport=httpx2.MockTransport(transport.handle_request))


@pytest.mark.parametrize("library", [httpx, httpx2])
def test_existing_and_new_clients_are_charged_until_it_is_undone(cluster, provider, meter, library):
    async def stream():
        async with library.AsyncClient(verify=False) as http:
            await http.post(provider.url + CHAT, json={**REQUEST, "stream": True})

    existing = library.Client(verify=False)
    meter.instrument(provider.url)
    meter.instrument(provider.url + "/v1")
    ask(provider.url, existing)
    asyncio.run(stream())
    charged = provider.bill
    meter.uninstrument()
    ask(provider.url)
    assert 0 < charged == cluster.settled() < provider.bill


def test_a_call_at_the_cap_is_not_sent(provider, meter):
    meter.instrument(provider.url)
    provider.configure(input_tokens=3_000_000)
    ask(provider.url)
    with pytest.raises(BudgetExceededError):
        ask(provider.url)
    assert len(provider.requests) == 1


def test_a_call_that_already_has_a_meter_is_charged_once(cluster, provider, meter, monkeypatch, caplog):
    monkeypatch.setenv("OPENAI_BASE_URL", provider.url)
    meter.instrument()
    ask(provider.url, meter.client(verify=False))
    ask(provider.url, cluster.meter(provider="openai").client(verify=False))
    with meter.transport() as transport:
        ask(provider.url, hiding(transport))
    with httpx2.Client(verify=False) as inner:
        ask(provider.url, meter.client(transport=httpx2.MockTransport(inner.send)))
    with meter.endpoint(provider.url) as url:
        monkeypatch.setenv("OPENAI_API_BASE", url)
        ask(url)
    with meter.call("gpt-4o", input_tokens=100) as call:
        usage = ask(provider.url).json()["usage"]
        call.report_usage(input_tokens=usage["prompt_tokens"], output_tokens=usage["completion_tokens"])
    ask(provider.url)
    assert (cluster.settled(), len(provider.requests), caplog.text) == (provider.bill, 7, "")


def test_a_meter_takes_over_the_servers_of_one_with_its_name(cluster, provider, meter):
    meter.instrument(provider.url, strict=True)
    meter.instrument("http://a.test")
    reloaded = cluster.meter(prices={"gpt-4o": {"input": 0, "output": 1000}}, concurrency=1, timeout=0)
    reloaded.instrument("http://a.test")
    provider.configure(output_tokens=10)
    ask(provider.url)
    assert cluster.settled() == Decimal("0.01")
    with pytest.raises(ConfigError, match="refused under strict=True"):
        ask("http://b.test", httpx2.Client(transport=httpx2.MockTransport(pytest.fail)))


def test_a_server_has_one_meter(cluster, provider, meter, monkeypatch):
    other = Meter("other", runstate=cluster.rs)
    meter.instrument()
    for urls in ((), ("https://API.openai.com:443/v1",)):
        with pytest.raises(ConfigError, match="meter 'llm' already instruments"):
            other.instrument(*urls)
    other.instrument(provider.url)
    with meter.transport() as transport, pytest.raises(ConfigError, match="would charge it too"):
        ask(provider.url, hiding(transport))
    monkeypatch.setenv("OPENAI_BASE_URL", provider.url)
    with pytest.raises(ConfigError, match="only one meter"):
        ask(provider.url)
    assert not provider.requests


def test_an_unknown_server_is_reported_until_a_variable_names_it(cluster, provider, meter, monkeypatch, caplog):
    meter.instrument()
    ask(provider.url)
    provider.reset()
    monkeypatch.setenv("OPENAI_BASE_URL", provider.url + "/v1")
    ask(provider.url)
    assert (cluster.settled(), caplog.text.count("does not know that server")) == (provider.bill, 1)


def test_other_traffic_is_untouched(cluster, provider, meter, caplog):
    meter.instrument(provider.url + "/anthropic")
    seen = []
    with httpx2.Client(transport=httpx2.MockTransport(lambda each: seen.append(each) or httpx2.Response(204))) as http:
        sent = [
            http.post(provider.url + "/chat/messages", json={"text": "Hello"}).request,
            http.post("http://other.test" + CHAT, json={**REQUEST, "stream": True}).request,
        ]
    ask(provider.url)  # another API of the same gateway
    assert (seen, cluster.settled(), caplog.text) == (sent, provider.bill, "")


def test_a_bad_url_or_an_unknown_version_of_a_library_is_named(meter, monkeypatch):
    with pytest.raises(ConfigError, match="instrument: must be a provider's base URL"):
        meter.instrument("api.openai.com")
    monkeypatch.delattr(httpx.AsyncClient, "_transport_for_url")
    with pytest.raises(ConfigError, match=f"cannot intercept httpx {httpx.__version__}"):
        meter.instrument()


def test_the_default_servers_are_those_of_the_fixture():
    hosts = cases("llm_servers", "providers") + cases("llm_servers", "further") + cases("llm_servers", "others")
    assert [host for host in hosts if servers.further_paths_on((host, 443))] == cases("llm_servers", "further")
    assert list(servers.FURTHER_VARIABLES) == cases("llm_servers", "furtherVariables")
    assert [host for host in hosts if servers.Coverage(()).paths_on((host, 443))] == cases("llm_servers", "providers")
    assert list(servers.VARIABLES) == cases("llm_servers", "variables")


@pytest.mark.parametrize("case", cases("llm_servers", "requests"), ids=lambda case: case["path"])
def test_a_model_call_is_recognized_by_its_path_and_its_body(case):
    content = case["body"] and json.dumps(case["body"]).encode()
    assert requests.is_model_call(case["path"], content) == case["callsModel"]
    assert requests.is_foreign_call(case["path"], content) == case.get("isForeign", False)


TRACED = """
import asyncio, json, sys
import httpx, httpx2, runstate, sentry_sdk
from opentelemetry.instrumentation.httpx import HTTPX2ClientInstrumentor, HTTPXClientInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from sentry_sdk.integrations.httpx import HttpxIntegration
from sentry_sdk.integrations.httpx2 import Httpx2Integration

url, body, order = json.loads(sys.argv[1])

def trace():
    sentry_sdk.init(default_integrations=False, integrations=[HttpxIntegration(), Httpx2Integration()])
    for instrumentor in (HTTPXClientInstrumentor, HTTPX2ClientInstrumentor):
        instrumentor().instrument(tracer_provider=TracerProvider())

def meter():
    runstate.llm.Meter("llm", budget="5").instrument(url)

for install in (trace, meter)[::order]:
    install()
for library in (httpx, httpx2):
    library.post(url + "/v1/chat/completions", json=body)
    asyncio.run(library.AsyncClient().post(url + "/v1/chat/completions", json={**body, "stream": True}))
"""


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1], ids=["tracers first", "meter first"])
def test_calls_are_charged_and_traced_beside_opentelemetry_and_sentry(cluster, provider, order, monkeypatch):
    monkeypatch.delenv("SENTRY_DSN", raising=False)
    subprocess.run([sys.executable, "-c", TRACED, json.dumps([provider.url, REQUEST, order])], check=True)
    assert [{"traceparent", "sentry-trace"} - each["headers"].keys() for each in provider.requests] == [set()] * 4
    assert cluster.settled() == provider.bill
