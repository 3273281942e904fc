"""A background response is charged its reservation until any process sees its usage."""

import asyncio
import json
import pickle  # noqa: TID251  users hand meters to other processes
from decimal import Decimal

import httpx2
import pytest

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate.llm import Meter
from runstate.testing import server
from tests.sdk.llm.conftest import Cluster
from tests.sdk.llm.test_charges import HOST, client_of, event, streaming
from tests.sdk.support.fixtures import cases

pytestmark = pytest.mark.slow

PRICES = {"research": {"input": "10", "output": "40", "max_output_tokens": 4096}}
REQUEST = {"model": "research", "input": "Survey tidal power.", "background": True}
QUEUED = {"id": "resp_1", "model": "research", "background": True, "status": "queued", "usage": None}
DONE = {**QUEUED, "status": "completed", "usage": {"input_tokens": 60_000, "output_tokens": 30_000}}
RESERVATION, BILL = Decimal("0.16708"), Decimal("1.8")
PATH = "/v1/responses/resp_1"


def send(meter, method, path, reply, **options):
    """Send a request through a new client. A list is a reply of events."""
    response = streaming(b"".join(map(event, reply))) if isinstance(reply, list) else httpx2.Response(200, json=reply)
    return client_of(meter, lambda _: response).request(method, path, **options)


def create(meter, reply=QUEUED):
    send(meter, "POST", "/v1/responses", reply, json=REQUEST)


def spending(cluster, **query):
    url = f"{cluster.server.url}/v1/spaces/{cluster.server.space_id}/spending"
    headers = {"authorization": f"Bearer {cluster.server.api_key}"}
    return httpx2.get(url, params=query, headers=headers, trust_env=False, timeout=HANG_SECONDS).json()["spending"]


@pytest.mark.parametrize("seconds", [0, 600, 6 * 86_400], ids=["at once", "after its lease", "after six days"])
def test_a_retrieval_corrects_the_charge_once(seconds, caplog):
    with server() as memory:
        cluster = Cluster(memory)
        meter = cluster.meter(prices=PRICES, concurrency=1, timeout=0)
        create(meter)
        with meter.call("research", input_tokens=1) as call:  # the slot is free
            call.report_rejection()
        memory.advance(min(seconds, 60))
        memory.advance(seconds)
        assert cluster.money() == ((RESERVATION, 0) if seconds else (0, RESERVATION))
        other = cluster.meter(prices=PRICES, concurrency=1, runstate=memory.client())
        for each in (other, meter):
            assert send(each, "GET", PATH, DONE).json() == DONE
            assert cluster.money() == (BILL, 0)
    assert not [record for record in caplog.records if record.name == "runstate"]


def test_the_correction_counts_for_the_customer_of_the_call_and_is_no_estimate(cluster):
    meter = cluster.meter(prices=PRICES, budget=None, budgets={"customer": {"limit": 5, "by": "customer"}})
    with runstate.use(cluster.rs.child("request", key="1", tags={"customer": "acme"})):
        create(meter)
    cluster.server.advance(600)
    (before,) = spending(cluster, by="tag", tag="customer")
    with runstate.use(cluster.rs.child("request", key="2", tags={"customer": "hooli"})):
        send(meter, "GET", PATH, DONE)
    (after,) = spending(cluster, by="tag", tag="customer")
    assert (Decimal(before["estimated"]), Decimal(after.get("estimated", 0)), Decimal(after["amount"])) == (
        RESERVATION,
        0,
        BILL,
    )
    assert (after["calls"], after["inputTokens"], after["outputTokens"]) == (1, 60_000, 30_000)
    assert [(key["key"], Decimal(key["spent"])) for key in cluster.rs.budgets.keys("customer")] == [("acme", BILL)]


@pytest.mark.parametrize(
    ("method", "path", "reply", "corrects"),
    [
        ("GET", PATH + "?stream=true&starting_after=7", [{"type": "response.completed", "response": DONE}], True),
        ("POST", PATH + "/cancel", {**DONE, "status": "cancelled"}, True),
        ("POST", PATH + "/cancel", {**QUEUED, "status": "cancelled"}, False),
        ("GET", PATH, {**DONE, "status": "in_progress"}, False),
        ("GET", PATH, {**QUEUED, "status": "failed", "error": {"code": "server_error"}}, False),
        ("GET", PATH + "?stream=true", [{"type": "response.output_text.delta", "delta": "Tides"}], False),
        ("GET", "/v1/responses/resp_2", {**DONE, "id": "resp_2"}, False),
    ],
    ids=["stream", "cancel", "cancel without usage", "running", "failed", "stream cut short", "another response"],
)
def test_only_the_final_usage_of_the_response_corrects_it(cluster, method, path, reply, corrects):
    meter = cluster.meter(prices=PRICES)
    create(meter)
    send(meter, method, path, reply)
    cluster.server.advance(60)
    assert cluster.money() == (BILL if corrects else RESERVATION, 0)
    send(meter, "GET", PATH, DONE)
    assert cluster.money() == (BILL, 0)


@pytest.mark.parametrize("closed", [True, False], ids=["closed", "still open"])
def test_a_background_stream_keeps_its_reservation_until_any_client_retrieves_it(cluster, closed):
    meter, created = cluster.meter(prices=PRICES), event({"type": "response.created", "response": QUEUED})

    async def retrieve():
        provider = httpx2.MockTransport(lambda _: httpx2.Response(200, json=DONE))
        async with pickle.loads(pickle.dumps(meter)).async_client(transport=provider) as client:
            await client.get(HOST + PATH)

    client = client_of(meter, lambda _: streaming(iter([created])))
    with client.stream("POST", "/v1/responses", json={**REQUEST, "stream": True}) as response:
        chunks = response.iter_raw()
        next(chunks)
        if closed:
            response.close()
            cluster.server.advance(60)
            assert cluster.money() == (Decimal("0.16722"), 0)
        asyncio.run(retrieve())
    assert cluster.money() == (BILL, 0)


@pytest.mark.parametrize("stream", [False, True])
def test_a_retrieval_corrects_an_interaction(cluster, stream):
    meter, running = cluster.meter(prices=PRICES), {"id": "v1_1", "status": "in_progress"}
    reply = [{"event_type": "interaction.created", "interaction": running}] if stream else running
    send(meter, "POST", "/v1beta/interactions", reply, json={**REQUEST, "stream": stream})
    usage = {"total_input_tokens": 60_000, "total_output_tokens": 30_000}
    send(meter, "GET", "/v1beta/interactions/v1_1", {**running, "usage": {"total_input_tokens": 10}})
    send(meter, "GET", "/v1beta/interactions/v1_1", {**running, "status": "completed", "usage": usage})
    assert cluster.money() == (BILL, 0)


def test_a_retrieval_charges_the_prices_of_the_request_and_corrects_its_tokens(cluster):
    options = {"prices": {"alias": PRICES["research"]}, "output_tpm": 10_000}
    send(cluster.meter(**options), "POST", "/v1/responses", QUEUED, json={**REQUEST, "model": "alias"})
    send(cluster.meter(**options, runstate=cluster.server.client()), "GET", PATH, DONE)
    assert cluster.money() == (BILL, 0)
    assert cluster.quota("output_tpm")["remaining"] == 0


@pytest.mark.parametrize(("label", "note"), cases("llm_paid", "labels"))
def test_both_sdks_label_a_hold_alike(cluster, label, note):
    create(cluster.meter(prices=PRICES))
    url = f"{cluster.server.url}/v1/spaces/{cluster.server.space_id}/holds/find"
    headers = {"authorization": f"Bearer {cluster.server.api_key}"}
    found = httpx2.post(url, json={"label": label}, headers=headers, trust_env=False, timeout=HANG_SECONDS)
    assert json.loads(found.json()["hold"]["note"]) == note


def test_a_meter_without_a_budget_settles_at_once(cluster, settlements):
    create(Meter("llm", tpm=30_000, runstate=cluster.rs))
    assert len(settlements) == 1
