"""Further budgets, reservations, refusals and pauses, with a provider that is a function."""

import asyncio
import json
import re
from decimal import Decimal

import httpx2
import pytest

import runstate
from chaos.harness.waiting import eventually
from runstate.llm import Meter, refusal_of
from runstate.llm.adapters import exchanges
from tests.sdk.llm.test_meter import CHAT, OUTPUT_PRICE, RESERVATION, both, chat

USAGE = {"prompt_tokens": 10, "completion_tokens": 20}  # 0.02 dollars at `OUTPUT_PRICE`
LOCAL = chat("local-model")
SIGNED = {"authorization": "AWS4-HMAC-SHA256 Credential=test"}


def replying(usage=USAGE, status=200, headers=None, sent=None):
    def respond(request):
        if sent is not None:
            sent.append(request)
        return httpx2.Response(status, headers=headers, json={"usage": usage})

    return httpx2.MockTransport(respond)


def post(meter, body=LOCAL, provider=None, path=CHAT, **options):
    with meter.client(transport=provider or replying()) as client:
        return client.post("http://127.0.0.1" + path, json=body, **options)


def test_a_call_is_charged_to_its_request_and_its_customer_or_to_neither(cluster):
    budgets = {"request": {"limit": "0.11", "per": "run"}, "customer": {"limit": "0.13", "by": "customer"}}
    meter = cluster.meter(budgets=budgets, prices=OUTPUT_PRICE)

    def call(request, customer):
        with runstate.use(cluster.rs.child("request", key=request, tags={"customer": customer})):
            post(meter)

    call("1", "acme")
    with pytest.raises(runstate.BudgetExceededError, match=r"'request\["):
        call("1", "acme")
    call("2", "acme")
    with pytest.raises(runstate.BudgetExceededError, match=r"customer\[acme\]"):
        call("3", "acme")
    call("4", "hooli")
    assert {cluster.money(name) for name in ("llm", *budgets)} == {(Decimal("0.06"), 0)}


def test_a_budget_without_settings_must_exist_in_dollars(cluster):
    cluster.rs.setup(budgets={"dollars": {"limit": 1}, "euros": {"limit": 1, "currency": "EUR"}})
    post(cluster.meter(budgets={"dollars": {}}, prices=OUTPUT_PRICE))
    assert cluster.money("dollars") == (Decimal("0.02"), 0)
    for name, error in (("euros", runstate.ConfigError), ("missing", runstate.NotFoundError)):
        with pytest.raises(error, match=name):
            post(cluster.meter(budgets={name: {}}, prices=OUTPUT_PRICE))


def test_an_estimated_reservation_admits_a_call_that_a_strict_one_refuses(cluster):
    options, large = {"prices": OUTPUT_PRICE}, chat("local-model", max_tokens=64_000)
    with pytest.raises(runstate.BudgetExceededError, match=r'price of 0\.512 instead, pass reserve="estimate"') as info:
        post(cluster.meter(**options), large)
    assert (info.value.code, info.value.details["name"]) == ("INSUFFICIENT_BUDGET", "llm")
    meter = cluster.meter(**options, reserve="estimate")
    post(meter, large)
    with meter.call("local-model", input_tokens=1, max_output_tokens=64_000) as call:
        assert cluster.money() == (Decimal("0.02"), Decimal("0.266"))  # the mean of 512 and 20 tokens
        call.report_usage(input_tokens=1, output_tokens=4_500)
    with pytest.raises(runstate.BudgetExceededError) as info:  # the estimate does not fit either
        post(cluster.meter(**options), large)
    assert "estimate" not in str(info.value)
    post(cluster.meter(**options, reserve="estimate", estimate=lambda _: (0, 10**6)))  # at most the strict amount


@pytest.mark.parametrize("reserve", ["strict", "estimate"])
def test_one_long_output_does_not_lock_other_runs_out_of_their_caps(cluster, reserve):
    caps = {"request": {"limit": 5, "per": "run"}}
    prices = {"local-model": {**OUTPUT_PRICE["local-model"], "max_output_tokens": 4096}}
    meter = Meter("m", budgets=caps, prices=prices, reserve=reserve, runstate=cluster.rs)
    for key, output_tokens in (("long", 64_000), ("short", 5)):
        with runstate.use(cluster.rs.child("request", key=key)), meter.call("local-model", input_tokens=1) as call:
            call.report_usage(input_tokens=1, output_tokens=output_tokens)
    assert cluster.money("request") == (Decimal("64.005"), 0)
    refused = cluster.rs.child("request", key="refused")
    cluster.rs.budgets.update("request", key=refused.run_id(), limit="0.01")
    with runstate.use(refused), pytest.raises(runstate.BudgetExceededError), meter.call("local-model", input_tokens=1):
        pass
    assert {key["name"] for key in cluster.rs.budgets.keys("request", at_cap=True)} == {"long", "refused"}


def test_a_charge_says_whether_it_is_an_estimate_and_which_list_priced_it(cluster, settlements, caplog):
    meter, unknown = cluster.meter(prices=OUTPUT_PRICE), {**USAGE, "prompt_audio_seconds": 3}
    for body, usage in ((LOCAL, USAGE), (LOCAL, unknown), (chat(), unknown), (chat(), None), (chat(), {"cost": 0.5})):
        post(meter, body, replying(usage))
    listed = settlements[2]["priceList"]
    assert listed.startswith("genai-prices 0.")
    assert [(fields.get("estimated"), fields.get("priceList")) for fields in settlements] == [
        (None, None),
        (True, None),
        (True, listed),
        (True, listed),
        (None, None),
    ]
    assert settlements[4]["budgets"] == [{"name": "llm", "amount": "0.5"}]
    assert caplog.text.count("'prompt_audio_seconds' in a call") == 1


def test_a_meter_without_quotas_pauses_only_its_own_name(cluster):
    post(Meter("a", runstate=cluster.rs), provider=replying(status=429, headers={"retry-after": "60"}))
    with pytest.raises(runstate.TimeoutError, match="is in a cooldown"):
        post(Meter("a", timeout=0, runstate=cluster.server.client()))
    assert post(Meter("b", timeout=0, runstate=cluster.rs)).status_code == 200


def test_a_success_that_uses_up_the_providers_limit_is_charged_and_pauses(cluster):
    meter = cluster.meter(tpm=9000, prices=OUTPUT_PRICE, timeout=0)
    post(meter, provider=replying(headers={"x-ratelimit-remaining-tokens": "0", "x-ratelimit-reset-tokens": "30s"}))
    assert cluster.money() == (Decimal("0.02"), 0)
    with pytest.raises(runstate.TimeoutError, match="cooldown"):
        post(meter)
    cluster.server.advance(31)
    assert post(meter).status_code == 200


def test_only_a_request_that_cannot_be_accounted_for_is_refused(cluster):
    meter, sent = cluster.meter(unmetered="error", stream_usage=False, provider="openai"), []
    for path, body, cause in [
        ("/v1/images/generations", {}, "is not metered"),
        ("/model/amazon.titan/invoke", {"inputText": "hi"}, "is not metered"),
        ("/v1/responses", {"model": "gpt-5", "background": True}, "background"),
        ("/v1/responses", {"model": "gpt-5", "tools": [{"type": "code_interpreter"}]}, "'code_interpreter' has no"),
        (CHAT, chat(stream=True), "would not report"),
    ]:
        with pytest.raises(runstate.ConfigError, match=f'{cause}.*not sent.*unmetered="warn"') as info:
            post(meter, body, replying(sent=sent), path)
        assert refusal_of(info.value) is info.value
    post(meter, {}, replying(sent=sent), "/v1/moderations")
    post(meter, {"model": "gpt-5", "tools": [{"type": "web_search"}]}, replying(sent=sent), "/v1/responses")
    assert len(sent) == 2


def test_a_guessed_price_is_an_estimate_with_one_warning_or_is_refused(cluster, settlements, caplog):
    meter, remedy = cluster.meter(), r"'host=127\.0\.0\.1' .* name it with provider="
    for each in (meter, meter, cluster.meter(provider="openai", unmetered="error")):
        post(each, chat())
    assert [fields.get("estimated") for fields in settlements] == [True, True, None]
    (warning,) = caplog.messages
    assert re.search(remedy, warning)
    with pytest.raises(runstate.ConfigError, match=remedy):
        post(cluster.meter(unmetered="error"), chat())


def test_a_signed_request_is_not_changed_and_does_not_outwait_its_signature(cluster, monkeypatch):
    monkeypatch.setattr(exchanges, "SIGNED_TIMEOUT_MS", 0)
    meter, sent = cluster.meter(rpm=1), []
    post(meter, chat(stream=True), replying(sent=sent), headers=SIGNED)
    assert json.loads(sent[0].content) == chat(stream=True)
    with pytest.raises(runstate.TimeoutError):
        post(meter, chat(), headers=SIGNED)


def test_a_call_that_an_inner_meter_refuses_or_that_is_cancelled_in_its_wait_costs_nothing(cluster):
    outer = cluster.meter(prices=OUTPUT_PRICE, rpm=1)
    poor = Meter("poor", budget="0.01", prices=OUTPUT_PRICE, runstate=cluster.rs)
    with pytest.raises(runstate.BudgetExceededError, match="poor"):
        post(outer, provider=poor.transport(replying()))
    size = {"input_tokens": 1, "max_output_tokens": 100}
    with (
        pytest.raises(runstate.BudgetExceededError),
        outer.call("local-model", **size),
        poor.call("local-model", **size),
    ):
        pass
    busy = Meter("busy", concurrency=1, runstate=cluster.rs)

    async def cancel_a_waiting_call():
        async with outer.async_client(transport=busy.async_transport(replying())) as client:
            call = asyncio.create_task(client.post("http://127.0.0.1" + CHAT, json=LOCAL))
            pool = cluster.scope.pool("busy:concurrency")
            await asyncio.to_thread(eventually, lambda: pool.status()["waiting"], what="the wait")
            call.cancel()
            await asyncio.wait([call])

    with busy.call("m", input_tokens=1):
        asyncio.run(cancel_a_waiting_call())
    assert (cluster.settled(), cluster.quota("rpm")["remaining"]) == (0, 1)


def test_a_refusal_is_found_in_a_chain_of_errors(cluster):
    with pytest.raises(runstate.ConfigError) as info:
        post(cluster.meter(), chat("nameless"))
    outer, middle = RuntimeError(), ValueError()
    outer.__cause__, middle.__cause__, middle.__context__ = middle, outer, info.value
    assert refusal_of(outer) is info.value
    middle.__context__ = runstate.ConfigError("not from a meter")
    assert refusal_of(outer) is None


@both
@pytest.mark.parametrize("unmetered", ["warn", "error"])
def test_a_stream_is_sent_unchanged_after_its_server_has_rejected_stream_options(cluster, caplog, sync, unmetered):
    sent = []

    def respond(request):
        sent.append(json.loads(request.content))
        if "stream_options" in sent[-1]:
            return httpx2.Response(400, json={"error": {"message": "#/stream_options: Extra inputs are not permitted"}})
        events = f"data: {json.dumps({'choices': [], 'usage': USAGE})}\n\ndata: [DONE]\n\n"
        return httpx2.Response(200, headers={"content-type": "text/event-stream"}, text=events)

    meter = cluster.meter(prices=OUTPUT_PRICE, unmetered=unmetered)
    request = chat("local-model", stream=True)
    client = (meter.client if sync else meter.async_client)(transport=httpx2.MockTransport(respond))
    sending = client.post("http://azure.test" + CHAT, json=request)
    response = sending if sync else asyncio.run(sending)
    expected = (200, [request], Decimal("0.02")) if unmetered == "warn" else (400, [], 0)
    assert (response.status_code, sent[1:], cluster.settled()) == expected
    assert ("usage" in response.text, caplog.text.count("azure.test rejects")) == (unmetered == "warn", 1)


def test_a_stream_with_another_error_is_sent_once(cluster):
    sent = []
    response = post(cluster.meter(), chat(stream=True), replying(status=400, sent=sent))
    assert (response.status_code, response.json(), len(sent)) == (400, {"usage": USAGE}, 1)


def test_a_result_behind_a_303_is_charged_the_reservation(cluster):
    post(cluster.meter(prices=OUTPUT_PRICE), provider=replying(status=303))
    assert cluster.money() == (RESERVATION, 0)


def test_a_request_without_a_model_is_capped_or_refused_with_its_cause(cluster):
    request = {"prompt": {"id": "pmpt_1"}, "max_output_tokens": 100_000}
    with pytest.raises(runstate.BudgetExceededError):
        post(cluster.meter(), request, path="/v1/responses")
    with pytest.raises(runstate.ConfigError, match="the request names no model"):
        post(cluster.meter(unmetered="error"), request, path="/v1/responses")
