"""A meter with a budget charges or refuses each request that is known to be paid, and lets the others pass."""

import asyncio
from contextlib import nullcontext
from decimal import Decimal

import aiohttp
import httpx2
import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import ConfigError, TaskFailedError
from runstate.llm import Meter
from runstate.llm.adapters import other_libraries
from runstate.llm.requests import is_paid_post
from tests.sdk.llm.test_charges import HOST, client_of, event, streaming
from tests.sdk.llm.test_instrument import meter as meter
from tests.sdk.llm.test_missed_calls import post, with_aiohttp, with_urllib
from tests.sdk.support.fixtures import cases
from tests.sdk.support.workers import serving

REFUSED = "would bypass its limits and are refused"
HANDSHAKE = {"upgrade": "websocket", "connection": "upgrade"}


def arguments(case):
    if "file" in case:
        return {"data": case["fields"], "files": {"file": ("tides.bin", b"\xff" * case["file"])}}
    return {"json": case["fields"]}


@pytest.mark.parametrize(("host", "path", "is_paid"), cases("llm_paid", "paths"))
def test_a_request_is_known_to_be_paid_by_its_path(host, path, is_paid):
    assert is_paid_post(host, path) is is_paid


@pytest.mark.parametrize("case", cases("llm_paid", "media"), ids=lambda case: case["name"])
def test_an_image_or_audio_is_charged(cluster, caplog, case):
    reserved = []

    def respond(_):
        reserved.append(cluster.money()[1])
        return (
            streaming(b"".join(map(event, case["sse"]))) if "sse" in case else httpx2.Response(200, json=case["reply"])
        )

    async def send_async():
        async with meter.async_client(transport=httpx2.MockTransport(respond)) as client:
            await client.post(HOST + case["path"], **arguments(case))

    meter = cluster.meter(provider="openai")
    client_of(meter, respond).post(case["path"], **arguments(case))
    asyncio.run(send_async())
    assert (reserved, cluster.money()) == ([Decimal(case["reserved"])] * 2, (2 * Decimal(case["charge"]), 0))
    assert [case["warning"] in message for message in caplog.messages] == [True] * ("warning" in case)


def test_a_paid_request_that_cannot_be_charged_is_refused_unless_the_program_decides(cluster):
    sent = []

    def send(meter, case):
        client_of(meter, lambda request: sent.append(request) or httpx2.Response(200)).post(
            case["path"], **arguments(case)
        )

    meter = cluster.meter(provider="openai")
    for case in cases("llm_paid", "unchargeable"):
        with pytest.raises(ConfigError, match=f"{REFUSED}.*POST {case['path']}.*meter.call"):
            send(meter, case)
        assert not sent
        send(cluster.meter(unmetered="warn"), case)
        send(Meter("free", runstate=cluster.rs), case)
        with meter.call("gpt-4o", input_tokens=1, max_output_tokens=1):
            send(meter, case)
        assert len(sent) == 3
        sent.clear()


def test_an_image_in_a_block_is_charged_by_the_block_alone(cluster):
    meter = cluster.meter(provider="openai")
    case = cases("llm_paid", "media")[0]
    with meter.call("gpt-image-1", input_tokens=1, max_output_tokens=1) as call:
        client_of(meter, lambda _: httpx2.Response(200, json=case["reply"])).post(case["path"], **arguments(case))
        call.report_usage(input_tokens=1, output_tokens=1, cost="0.04")
    assert cluster.money() == (Decimal("0.04"), 0)


def test_an_endpoint_counts_an_image_as_a_call_and_raises_the_refusal_of_a_video(cluster, caplog):
    meter = cluster.meter(provider="openai")
    case = cases("llm_paid", "media")[0]
    provider = httpx2.MockTransport(lambda _: httpx2.Response(200, json=case["reply"]))
    with httpx2.Client(verify=False, trust_env=False, timeout=HANG_SECONDS) as agent:
        with meter.endpoint(HOST, transport=provider) as url:
            agent.post(url + case["path"], **arguments(case))
        assert (cluster.money(), caplog.messages) == ((Decimal(case["charge"]), 0), [])
        with pytest.raises(ConfigError, match=REFUSED), meter.endpoint(HOST, transport=provider) as url:
            agent.post(url + "/v1/videos")


def test_free_requests_pass_a_budget(meter, caplog):
    meter.instrument("https://a.test")
    for path in ("messages/count_tokens", "moderations", "files", "vector_stores", "vector_stores/vs_1/file_batches"):
        post(f"https://a.test/v1/{path}")
    assert not caplog.messages


def test_a_batch_is_refused_unless_it_is_in_a_block_which_needs_no_money_beside_its_reservation(cluster, caplog):
    sent = []
    cluster.rs.setup(budgets={"llm": {"limit": "5"}})
    meter = cluster.meter(provider="openai")
    client = client_of(meter, lambda request: sent.append(request.url.path) or httpx2.Response(200))
    reservation = cluster.scope.budget("llm").reserve(amount="5")
    with meter.call("gpt-4o", input_tokens=0, max_output_tokens=0):
        client.post("/v1/batches")
    client.get("/v1/batches")
    client.post("/v1/batches/17/cancel")
    reservation.settle(amount="1.25", usage_key="batch", final=True)
    assert (cluster.money(), caplog.messages) == ((Decimal("1.25"), 0), [])
    with pytest.raises(ConfigError, match=f"{REFUSED}.*POST /v1/batches.*reserve.*meter.call"):
        client.post("/v1/batches")
    assert sent == ["/v1/batches", "/v1/batches", "/v1/batches/17/cancel"]


@pytest.mark.parametrize(
    "call", [with_urllib, with_aiohttp, lambda url: with_urllib(url, path="/v1/images/generations")]
)
def test_another_library_is_refused_under_a_budget(provider, meter, call):
    meter.instrument(provider.url)
    with pytest.raises(ConfigError, match=f"{REFUSED}, because instrument.. cannot meter"):
        call(provider.url)
    assert not provider.requests


def test_another_server_is_refused_only_if_it_is_known_to_bill(meter):
    meter.instrument()
    post("http://ollama.test/api/chat")
    with pytest.raises(ConfigError, match=REFUSED):
        post("https://ai-gateway.vercel.sh/v3/ai/language-model")
    with pytest.raises(ConfigError, match=f"{REFUSED}.*Reserve the batch's cost"):
        post("https://bedrock.us-east-1.amazonaws.com/model-invocation-job")


def test_a_refusal_fails_a_plain_job_at_once_although_a_client_wraps_it(cluster, meter):
    attempts = []

    def film(_):
        attempts.append(1)
        try:
            client_of(meter, lambda _: httpx2.Response(200)).post("/v1/videos")
        except ConfigError as error:
            raise RuntimeError("Connection error") from error

    job = cluster.rs.queue("films", film).send(1)
    with serving(cluster.rs), pytest.raises(TaskFailedError):
        job.result(HANG_SECONDS)
    assert attempts == [1]


def with_websockets(url):
    pytest.importorskip("websockets.sync.client").connect(url, proxy=None).close()


def with_async_websockets(url):
    async def connect():
        await pytest.importorskip("websockets.asyncio.client").connect(url, proxy=None)

    asyncio.run(connect())


def with_aiohttp_socket(url):
    async def connect():
        async with aiohttp.ClientSession() as session:
            await session.ws_connect(url)

    asyncio.run(connect())


def with_httpx_socket(url):
    with httpx2.Client(transport=httpx2.MockTransport(lambda _: httpx2.Response(101))) as client:
        client.get(url, headers=HANDSHAKE)


@pytest.mark.parametrize(
    "connect",
    [
        pytest.param(with_websockets, marks=pytest.mark.slow),
        pytest.param(with_async_websockets, marks=pytest.mark.slow),
        with_aiohttp_socket,
        with_httpx_socket,
    ],
)
def test_a_websocket_to_a_provider_is_refused_under_a_budget(provider, meter, connect):
    meter.instrument(provider.url)
    with pytest.raises(ConfigError, match=f"{REFUSED}, because the meter cannot read a WebSocket"):
        connect(provider.url.replace("http", "ws") + "/v1/responses")
    assert not provider.requests


def test_websocket_client_shows_its_handshake():
    class WebSocket:
        def connect(self, url, **options):
            seen.append(options)

    seen = []
    connect = other_libraries._wrap_websocket_client(lambda *target: seen.append(target), WebSocket.connect)
    connect(WebSocket(), "wss://a.test/v1/realtime?model=voice", timeout=5)
    assert seen == [(("a.test", 443), "/v1/realtime"), {"timeout": 5}]


def test_a_websocket_passes_in_a_block_and_to_another_service(meter, caplog):
    meter.instrument("https://a.test/v1", strict=True)
    with meter.call("gpt-4o", input_tokens=1, max_output_tokens=1):
        with_httpx_socket("wss://a.test/v1/responses")
    with_httpx_socket("wss://a.test/dashboard")
    with_httpx_socket("wss://b.test/events")
    assert not caplog.messages
    with pytest.raises(ConfigError, match="refused under strict=True"):
        with_httpx_socket("wss://b.test/v1/realtime")


@pytest.mark.parametrize("budget", ["5", None])
def test_a_metered_client_opens_a_websocket_only_without_a_budget(cluster, budget):
    client = client_of(cluster.meter(budget=budget), lambda _: httpx2.Response(101))
    with pytest.raises(ConfigError, match="WebSocket") if budget else nullcontext():
        client.get("/v1/responses", headers=HANDSHAKE)
