"""`Meter.endpoint`: what it forwards and refuses, and how its block ends."""

import asyncio
import contextlib
import json
import logging
import socket
import ssl
import sys
import traceback
from decimal import Decimal
from http.client import HTTPConnection
from urllib.parse import urlsplit

import httpx2
import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate.llm.adapters import forwarder

pytestmark = pytest.mark.slow

PRICES = {"gpt-4o": {"input": "2.50", "output": "10"}}
REQUEST = {"model": "gpt-4o", "messages": [{"role": "user", "content": "Name a river."}], "max_tokens": 500}
KEY = "sk-private"


@pytest.fixture
def agent():
    headers = {"authorization": f"Bearer {KEY}"}
    with httpx2.Client(trust_env=False, verify=False, headers=headers, timeout=HANG_SECONDS) as client:
        yield client


@pytest.fixture
def meter(cluster):
    return cluster.meter(prices=PRICES)


def ask(agent, url, **fields):
    return agent.post(f"{url}/v1/chat/completions", json=REQUEST | fields)


def mock(respond):
    """Return a transport in place of the network, with the requests that it has seen."""
    transport = httpx2.MockTransport(lambda request: transport.seen.append(request) or respond(request))
    transport.seen = []
    return transport


def test_calls_are_charged_to_the_run_that_entered_the_block(cluster, provider, agent):
    meter = cluster.meter(prices=PRICES, budgets={"per-customer": {"limit": "1", "by": "customer"}})
    provider.configure(gzip=True, text="the Nile")
    with contextlib.ExitStack() as blocks:
        urls = {}
        for customer in ("acme", "globex"):
            with runstate.use(cluster.rs.child(tags={"customer": customer})):
                urls[customer] = blocks.enter_context(meter.endpoint(provider.url))
        for customer, stream in (("acme", False), ("acme", True), ("globex", True)):
            provider.enqueue(payers=[customer])
            assert "the Nile" in ask(agent, urls[customer], stream=stream).text
    assert {key["key"]: Decimal(key["spent"]) for key in cluster.rs.budgets.keys("per-customer")} == provider.bills


def test_request_reaches_only_its_provider_and_unchanged(meter, agent):
    network = mock(lambda _: httpx2.Response(200, headers=[("set-cookie", "a=1"), ("set-cookie", "b=2")], text="ok"))
    providers = {"one": "https://one.test/gateway/", "two": "https://two.test"}
    with meter.endpoint(providers, transport=network) as urls:
        reply = agent.get(f"{urls['one']}/files/a%2Fb?after=x%20y", headers={"host": "other.test"})
        agent.get(f"{urls['two']}//other.test/models")
        origin = urls["one"].rpartition("/")[0]
        outside = [f"{origin}/v1/models", f"{urls['one']}0/models", f"{urls['one']}/%2e%2e/models"]
        assert [agent.get(url).status_code for url in outside] == [404] * 3
    first, second = network.seen
    assert str(first.url) == "https://one.test/gateway/files/a%2Fb?after=x%20y"
    assert (first.headers["host"], first.headers["authorization"]) == ("one.test", f"Bearer {KEY}")
    assert (second.url.host, reply.text, reply.headers.get_list("set-cookie")) == ("two.test", "ok", ["a=1", "b=2"])
    assert urlsplit(origin).hostname == "127.0.0.1"
    with pytest.raises(httpx2.ConnectError):
        agent.get(urls["one"])


@pytest.mark.parametrize(
    ("options", "status", "cause"),
    [
        ({"headers": {"connection": "upgrade", "upgrade": "websocket"}}, 426, "use HTTP"),
        ({"headers": {"authorization": "AWS4-HMAC-SHA256 Signature=1"}}, 400, "use a Bedrock API key"),
        ({"content": b"x" * (2**20 + 1)}, 413, "larger than 1 MiB"),
    ],
)
def test_request_that_cannot_be_forwarded_is_refused(meter, provider, agent, monkeypatch, options, status, cause):
    monkeypatch.setattr(forwarder, "BODY_BYTES", 2**20)
    with meter.endpoint(provider.url) as url:
        reply = agent.post(f"{url}/v1/responses", **options)
    assert (reply.status_code, cause in reply.json()["error"]["message"], len(provider.requests)) == (status, True, 0)


def test_version_of_gemini_is_not_doubled(meter, agent):
    network, paths = mock(lambda _: httpx2.Response(200)), ["models", "v1beta/files", "upload/v1beta/files"]
    with meter.endpoint("https://provider.test/v1beta", transport=network) as url:
        for path in paths:
            agent.get(f"{url}/{path}")
    assert [each.url.path for each in network.seen] == ["/v1beta/models", "/v1beta/files", "/upload/v1beta/files"]


def test_redirect_is_neither_followed_nor_passed_on(meter, agent):
    network = mock(lambda _: httpx2.Response(307, headers={"location": "https://other.test/v1/chat/completions"}))
    with meter.endpoint("https://provider.test", transport=network) as url:
        reply = ask(agent, url)
    assert (reply.status_code, "location" in reply.headers, len(network.seen)) == (502, False, 1)


def test_provider_url_without_its_version_is_explained(meter, provider, agent):
    with meter.endpoint(provider.url) as url:
        assert "may need /v1" in agent.post(f"{url}/chat/completions", json=REQUEST).text


def test_stream_is_not_buffered_and_ends_with_the_block(cluster, meter, provider, agent):
    provider.enqueue(output_tokens=500, tokens_per_chunk=1, chunk_delay_seconds=0.05)
    with contextlib.ExitStack() as reading:
        with meter.endpoint(provider.url) as url:
            request = agent.stream("POST", f"{url}/v1/chat/completions", json=REQUEST | {"stream": True})
            chunks = reading.enter_context(request).iter_bytes()
            next(chunks)
            assert provider.stats()["open"] == 1
        spent, reserved = cluster.money()
        assert (spent > 0, reserved) == (True, 0)
        with pytest.raises(httpx2.TransportError):
            list(chunks)


def test_agent_that_leaves_ends_its_call(cluster, meter, provider):
    provider.enqueue(delay_seconds=600)
    with meter.endpoint(provider.url) as url:
        with contextlib.closing(HTTPConnection(urlsplit(url).netloc)) as agent:
            agent.request("POST", f"{urlsplit(url).path}/v1/chat/completions", json.dumps(REQUEST))
            eventually(lambda: provider.requests, what="the call")
        assert cluster.settled() > 0
        eventually(lambda: provider.stats()["open"] == 0, what="the provider's disconnect")


def test_broken_response_does_not_look_complete(meter, provider, agent):
    provider.enqueue(cut_after=2)
    with meter.endpoint(provider.url) as url, pytest.raises(httpx2.RemoteProtocolError):
        ask(agent, url, stream=True)


def test_rejected_certificate_is_explained(cluster, meter, agent, caplog):
    def reject(request):
        rejection = ssl.SSLCertVerificationError()
        rejection.verify_message = "self-signed certificate"
        raise httpx2.ConnectError("failed") from rejection

    with meter.endpoint("https://provider.test", transport=mock(reject)) as url:
        message = ask(agent, url).json()["message"].removeprefix("runstate: ")
    assert "self-signed certificate. To trust a private CA, set SSL_CERT_FILE" in message
    assert (message in caplog.text, cluster.money()) == (True, (0, 0))


@pytest.mark.parametrize("proxy", ["socks5://ann:s3cret@127.0.0.1:1", "socks4://127.0.0.1:1", "http://ann:s3cret@:x"])
def test_unusable_proxy_is_named_without_its_password(meter, monkeypatch, proxy):
    monkeypatch.setitem(sys.modules, "socksio", None)
    monkeypatch.setenv("ALL_PROXY", proxy)
    with pytest.raises(runstate.ConfigError, match="ALL_PROXY") as raised, meter.endpoint("https://provider.test"):
        pass
    assert "s3cret" not in "".join(traceback.format_exception(raised.value))


def test_missing_file_of_certificates_is_named(meter, monkeypatch, tmp_path):
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "missing.pem"))
    with pytest.raises(runstate.ConfigError, match="SSL_CERT_FILE"), meter.endpoint("https://provider.test"):
        pass


def test_no_key_is_logged_or_returned(cluster, meter, agent, caplog):
    def fail(request):
        raise httpx2.ConnectError(f"{request.url} {request.headers['authorization']}")

    caplog.set_level(logging.DEBUG)
    caplog.set_level(logging.WARNING, "httpx2")  # the agent's own client, which is in this process
    caplog.handler.setLevel(logging.DEBUG)
    with meter.endpoint("https://provider.test", transport=mock(fail)) as url:
        reply = agent.post(f"{url}/v1/chat/completions?key={KEY}", json=REQUEST)
        with socket.create_connection(("127.0.0.1", urlsplit(url).port)) as malformed:
            malformed.sendall(f"GET / HTTP/1.1\r\nauthorization {KEY}\r\n\r\n".encode())
            assert b" 400 " in malformed.recv(100)
    assert (reply.status_code, cluster.money()) == (502, (0, 0))
    assert KEY not in caplog.text + reply.text


def test_after_a_cap_everything_is_refused_and_the_block_raises(cluster, provider, agent):
    meter = cluster.meter(prices=PRICES, budget="0.10")
    with pytest.raises(runstate.BudgetExceededError) as raised, meter.endpoint(provider.url) as url:  # noqa: PT012
        replies = [ask(agent, url, max_tokens=16_000), ask(agent, url, max_tokens=1), agent.get(f"{url}/stats")]
        raise ChildProcessError("the agent failed")
    assert [(reply.status_code, reply.headers["x-should-retry"]) for reply in replies] == [(402, "false")] * 3
    assert str(raised.value) in replies[0].json()["error"]["message"]
    assert (type(raised.value.__context__), len(provider.requests)) == (ChildProcessError, 0)


def test_block_raises_if_its_run_was_stopped(cluster, meter, provider, agent):
    cluster.rs.stop()
    with pytest.raises(runstate.StoppedError), meter.endpoint(provider.url) as url:
        assert ask(agent, url).status_code == 400


def test_other_refusal_is_raised_only_if_no_call_followed(cluster, provider, agent, caplog):
    meter = cluster.meter(prices=PRICES, concurrency=1, timeout=0)
    with meter.endpoint(provider.url) as url:
        with meter.call("gpt-4o", input_tokens=1):
            assert ask(agent, url).status_code == 503  # which the agent retries
        assert ask(agent, url).status_code == 200
    assert "the endpoint refused a request" in caplog.text
    with pytest.raises(runstate.ConfigError, match="unlisted"), meter.endpoint(provider.url) as url:
        assert ask(agent, url, model="unlisted").status_code == 400


def test_cancellation_is_not_replaced_by_a_refusal(cluster, provider, agent):
    async def work():
        async with cluster.meter(prices=PRICES, budget="0.10").endpoint(provider.url) as url:
            assert ask(agent, url, max_tokens=16_000).status_code == 402  # blocking the loop does no harm
            asyncio.current_task().cancel()
            await asyncio.sleep(60)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(work())


def test_unused_endpoint_warns_of_a_bypass(meter, provider, agent, caplog):
    with meter.endpoint(provider.url) as url:
        ask(agent, url)
    assert "bypassed" not in caplog.text
    with meter.endpoint(provider.url) as url:
        agent.get(f"{url}/stats")
    assert "bypassed the meter" in caplog.text


@pytest.mark.parametrize(
    "url", [None, {}, "api.openai.com", "ftp://host", "http://host:x", f"https://u:{KEY}@host", f"https://h?key={KEY}"]
)
def test_invalid_provider_url_is_rejected_without_quoting_it(meter, url):
    with pytest.raises(runstate.ConfigError, match="must be a provider's base URL") as raised:
        meter.endpoint(url)
    assert KEY not in str(raised.value)
