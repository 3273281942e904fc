"""What each outcome is charged, through httpx2, the loopback provider and an in-memory cluster."""

import asyncio
import gc
import pickle  # noqa: TID251  users hand meters and errors to other processes
import socket
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import httpx2
import pytest

import runstate
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate.llm import Meter
from runstate.llm.accounts import accounting, pauses
from tests.sdk.support.proxy import Proxy

CHAT = "/v1/chat/completions"
OUTPUT_PRICE = {"local-model": {"input": 0, "output": 1000}}
RESERVATION = Decimal("0.1")  # of `chat("local-model")` at that price
ESTIMATE = Decimal("0.512")  # of a stream that ends early, with an output limit of 1000
both = pytest.mark.parametrize("sync", [True, False], ids=["sync", "async"])


def chat(model="gpt-4o-mini", text="Name a river.", **fields):
    return {"model": model, "messages": [{"role": "user", "content": text}], "max_tokens": 100, **fields}


def post(meter, url, body, *, sync=True, path=CHAT, timeout=HANG_SECONDS, **options):
    async def send():
        async with meter.async_client(verify=False, timeout=timeout, **options) as client:
            return await client.post(url + path, json=body)

    if not sync:
        return asyncio.run(send())
    with meter.client(verify=False, timeout=timeout, **options) as client:  # loading certificates is slow
        return client.post(url + path, json=body)


def open_stream(client, provider):
    request = client.build_request("POST", provider.url + CHAT, json=chat("local-model", stream=True, max_tokens=1000))
    return client.send(request, stream=True)


def units(fields):
    """Return what a settlement charges to the meter's own quotas."""
    own = [quota for quota in fields["quotas"] if quota["name"] not in (pauses.BY_HOST, pauses.BY_MODEL)]
    return {quota["name"].removeprefix("llm:"): quota["units"] for quota in own}


@both
@pytest.mark.parametrize("stream", [False, True])
def test_a_compressed_response_is_charged_exactly_the_bill(cluster, provider, sync, stream):
    provider.configure(gzip=True, split_bytes=200, input_tokens=1234, cached_tokens=1000, text="the Nile")
    response = post(cluster.meter(), provider.url, chat(stream=stream), sync=sync)
    assert "Nile" in response.text
    assert ("prompt_tokens" in response.text) != stream
    assert cluster.money() == (provider.bill, 0)
    assert provider.bill > 0


def test_each_quota_is_charged_its_own_tokens(cluster, provider, settlements):
    provider.configure(input_tokens=500, cached_tokens=300, output_tokens=20)
    meter = cluster.meter(rpm=10, tpm=9000, input_tpm=9000, output_tpm=9000)
    post(meter, provider.url, chat())
    post(meter, provider.url, chat("claude-haiku-4-5"), path="/v1/messages")
    assert [units(fields) for fields in settlements] == [
        {"rpm": 1, "tpm": 520, "input_tpm": 500, "output_tpm": 20},
        {"rpm": 1, "tpm": 220, "input_tpm": 200, "output_tpm": 20},
    ]
    assert (settlements[1]["inputTokens"], settlements[1]["outputTokens"]) == (500, 20)


def test_without_refunds_the_output_limit_stays_taken(cluster, provider, settlements):
    post(cluster.meter(output_tpm=9000, refund=False), provider.url, chat(max_tokens=5000))
    assert units(settlements[0]) == {"output_tpm": 5000}
    assert cluster.money() == (provider.bill, 0)


def test_the_estimate_can_be_replaced(cluster, provider, settlements):
    meter = cluster.meter(tpm=9000, refund=False, estimate=lambda body: (700, 2 * body["max_tokens"]))
    post(meter, provider.url, chat())
    assert units(settlements[0]) == {"tpm": 900}
    with pytest.raises(runstate.ConfigError, match=r"estimate: failed with TypeError.*\(input_tokens, output_tokens\)"):
        post(cluster.meter(estimate=lambda body: 700), provider.url, chat())


def test_a_call_larger_than_the_quota_takes_all_of_it_even_after_the_limit_is_lowered(cluster, provider):
    meter = cluster.meter(tpm=100_000, refund=False, timeout=BEFORE_EXPIRY_SECONDS)
    post(meter, provider.url, chat())
    cluster.rs.quotas.update("llm:tpm", units_per_window=1000)
    cluster.server.advance(60)
    assert post(meter, provider.url, chat(max_tokens=64_000)).status_code == 200
    assert cluster.quota("tpm")["remaining"] < 500


def test_a_deleted_budget_is_declared_again(cluster, provider):
    meter = cluster.meter()
    post(meter, provider.url, chat())
    cluster.server.client().budgets.delete("llm")
    post(meter, provider.url, chat())
    assert cluster.money() == (provider.bill / 2, 0)


def test_a_model_has_its_own_limits_and_cooldown(cluster, provider):
    meter = cluster.meter(rpm=100, models={"gpt-4o": {"rpm": 50, "budget": 1}}, timeout=0)
    post(meter, provider.url, chat("gpt-4o"))
    assert cluster.quota("gpt-4o:rpm")["unitsLimit"] == 50
    assert cluster.money("llm:gpt-4o") == cluster.money() == (provider.bill, 0)
    provider.enqueue(status=429, retry_after="30")
    post(meter, provider.url, chat("gpt-4o"))
    with pytest.raises(runstate.TimeoutError, match="llm:model:cooldown"):
        post(meter, provider.url, chat("gpt-4o"))
    assert post(meter, provider.url, chat("gpt-4o-mini")).status_code == 200


@both
@pytest.mark.parametrize("limits", [{}, {"tpm": 9000}], ids=["budget only", "quota"])
def test_a_429_is_free_and_pauses_other_workers(cluster, provider, limits, sync):
    provider.enqueue(status=429, retry_after="1200")
    response = post(cluster.meter(**limits), provider.url, chat(), sync=sync)
    assert (response.status_code, cluster.money()) == (429, (0, 0))
    assert "injected error" in response.text
    other = cluster.meter(**limits, timeout=0, runstate=cluster.server.client())
    cluster.server.advance(1000)
    with pytest.raises(runstate.TimeoutError, match="is in a cooldown until 20"):
        post(other, provider.url, chat())
    cluster.server.advance(201)
    assert post(other, provider.url, chat()).status_code == 200


def test_a_meter_shares_the_pause_of_a_quota_that_it_omits(cluster, provider):
    provider.enqueue(status=429, retry_after="1200")
    post(cluster.meter(rpm=10), provider.url, chat())
    with pytest.raises(runstate.TimeoutError, match="is in a cooldown"):
        post(cluster.meter(budget=None, timeout=0), provider.url, chat())


def test_a_cooldown_lasts_at_most_an_hour(cluster, provider, settlements):
    provider.enqueue(status=429, retry_after="86400")
    post(cluster.meter(rpm=10), provider.url, chat())
    assert [quota["cooldownMs"] for quota in settlements[0]["quotas"] if "cooldownMs" in quota] == [3_600_000]


@both
def test_an_error_status_costs_one_request_and_nothing_else(cluster, provider, settlements, sync):
    provider.enqueue(status=500)
    assert post(cluster.meter(rpm=10, tpm=9000), provider.url, chat(), sync=sync).status_code == 500
    assert units(settlements[0]) == {"rpm": 1, "tpm": 0}
    assert cluster.money() == (0, 0)


@both
def test_a_connection_that_never_opens_costs_nothing(cluster, provider, sync):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(httpx2.ConnectError):
            post(cluster.meter(rpm=1), f"http://127.0.0.1:{unused.getsockname()[1]}", chat(), sync=sync)
    assert (cluster.money(), cluster.quota("rpm")["remaining"]) == ((0, 0), 1)


@both
@pytest.mark.parametrize(
    ("behavior", "error"), [({"delay_seconds": 600}, httpx2.ReadTimeout), ({"cut_after": 2}, httpx2.TransportError)]
)
def test_a_call_that_breaks_off_is_charged_an_estimate_only_if_it_had_a_response(
    cluster, provider, behavior, error, sync
):
    provider.enqueue(**behavior)
    meter = cluster.meter(prices=OUTPUT_PRICE)
    timeout = httpx2.Timeout(HANG_SECONDS, read=0.1 if error is httpx2.ReadTimeout else HANG_SECONDS)
    with pytest.raises(error):
        post(meter, provider.url, chat("local-model", stream=True, max_tokens=1000), sync=sync, timeout=timeout)
    assert cluster.money() == (ESTIMATE if "cut_after" in behavior else 10 * RESERVATION, 0)


def test_missing_usage_is_charged_its_reservation_with_one_warning(cluster, provider, caplog):
    meter = cluster.meter(prices=OUTPUT_PRICE, stream_usage=False)
    for _ in range(2):
        post(meter, provider.url, chat("local-model", stream=True))
    assert "stream_options" not in provider.requests[-1]["body"]
    assert cluster.money() == (2 * RESERVATION, 0)
    assert caplog.text.count("reported no usage") == 1


@pytest.mark.parametrize("end", ["closed", "dropped", "idle"])
def test_an_abandoned_stream_is_charged_and_frees_its_slot(cluster, provider, monkeypatch, end):
    if end == "idle":
        monkeypatch.setattr(accounting, "IDLE_SECONDS", 0.2)
    provider.enqueue(chunk_delay_seconds=0.05, output_tokens=100, tokens_per_chunk=1)
    meter = cluster.meter(prices=OUTPUT_PRICE, concurrency=1, timeout=0)
    with meter.client(verify=False) as client:
        response = open_stream(client, provider)
        lines = response.iter_lines()
        next(lines)
        if end == "closed":
            response.close()
        elif end == "dropped":
            del response, lines
            gc.collect()
        assert cluster.settled() == ESTIMATE
        assert post(meter, provider.url, chat()).status_code == 200


@pytest.mark.parametrize("closed", [False, True])
def test_an_async_stream_that_is_left_unread_is_charged_its_usage_unless_it_is_closed(cluster, provider, closed):
    provider.enqueue(chunk_delay_seconds=600 if closed else 0.01)

    async def main():
        async with cluster.meter(prices=OUTPUT_PRICE).async_client(verify=False, timeout=HANG_SECONDS) as client:
            response = await open_stream(client, provider)
            if closed:
                await response.aclose()
            assert await asyncio.to_thread(cluster.settled) == (ESTIMATE if closed else Decimal("0.02"))
            await asyncio.to_thread(eventually, lambda: not provider.stats()["open"], what="the end")
            assert closed or (await response.aread()).endswith(b"[DONE]\n\n")

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.real_time("a paused reader is idle")
@both
def test_slow_provider_does_not_trigger_the_idle_timeout(cluster, provider, monkeypatch, sync):
    monkeypatch.setattr(accounting, "IDLE_SECONDS", 0.3)
    provider.enqueue(delay_seconds=0.4, chunk_delay_seconds=0.4, output_tokens=1)
    post(cluster.meter(), provider.url, chat(stream=True), sync=sync)
    assert cluster.money() == (provider.bill, 0)


def test_cancellation_charges_a_sent_call_but_not_a_waiting_one(cluster, provider):
    provider.configure(delay_seconds=600)
    meter = cluster.meter(prices=OUTPUT_PRICE, concurrency=1)

    async def main():
        async with meter.async_client(verify=False, timeout=HANG_SECONDS) as client:
            calls = []
            for ready in (lambda: provider.requests, lambda: cluster.scope.pool("llm:concurrency").status()["waiting"]):
                calls.append(asyncio.create_task(client.post(provider.url + CHAT, json=chat("local-model"))))
                await asyncio.to_thread(eventually, ready, what="the call")
            for call in reversed(calls):
                call.cancel()
                await asyncio.wait([call])

    asyncio.run(main())
    assert cluster.settled() == RESERVATION
    assert len(provider.requests) == 1


def test_calls_wait_for_reserved_money_and_stop_at_the_ceiling(cluster, provider):
    provider.configure(output_tokens=30)
    meter = cluster.meter(prices=OUTPUT_PRICE, budget="0.25")
    with ThreadPoolExecutor(8) as threads:
        calls = [threads.submit(post, meter, provider.url, chat("local-model")) for _ in range(8)]
    refusals = [call.exception() for call in calls if call.exception()]
    assert [isinstance(refusal, runstate.BudgetExceededError) for refusal in refusals] == [True, True]
    assert cluster.money() == (Decimal("0.18"), 0)  # 0.07 does not cover another reservation


@pytest.mark.slow
@pytest.mark.real_time("the HTTP timeout must be shorter than the wait")
def test_the_wait_for_capacity_is_not_part_of_the_http_timeout(cluster, provider):
    meter = cluster.meter()
    provider.enqueue(status=429, retry_after="1")
    post(meter, provider.url, chat())
    assert post(meter, provider.url, chat(), sync=False, timeout=0.7).status_code == 200


def test_a_call_that_outlives_its_lease_or_its_run_is_charged_its_usage(cluster, provider):
    with cluster.meter(prices=OUTPUT_PRICE).client(verify=False) as client:
        response = open_stream(client, provider)
        cluster.server.advance(60)
        assert cluster.money() == (10 * RESERVATION, 0)
        cluster.rs.stop()
        response.read()
    assert cluster.money() == (Decimal("0.02"), 0)


def test_prompts_and_provider_keys_never_reach_the_cluster(cluster, provider):
    provider.configure(text="secret-answer")
    with Proxy(cluster.server.url) as proxy:
        meter = cluster.meter(tpm=9000, runstate=cluster.server.client(endpoints=proxy.url))
        key = {"headers": {"Authorization": "Bearer secret-key"}, "params": {"key": "secret-query"}}
        assert "secret-answer" in post(meter, provider.url, chat(text="secret-prompt"), **key).text
        traffic = b"".join(proxy.requests)
    assert b"/settle" in traffic
    assert b"secret" not in traffic
    assert provider.requests[-1]["headers"]["authorization"] == "Bearer secret-key"


def test_a_paid_endpoint_that_is_not_metered_is_reported_once(cluster, provider, caplog):
    meter = cluster.meter(unmetered="warn")
    for path in ("/v1/threads/thread_0123456789/runs", "/v1/threads/thread_9876543210/runs", "/v1/moderations"):
        post(meter, provider.url, {}, path=path)
    (warning,) = (record.message for record in caplog.records if record.name == "runstate")
    assert "POST /v1/threads/{id}/runs is not metered" in warning


@pytest.mark.parametrize("exempt", ["127.0.0.1", "localhost,127.0.0.0/8"])
def test_the_proxy_variables_apply(cluster, provider, monkeypatch, exempt):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        closed = f"http://127.0.0.1:{unused.getsockname()[1]}"
        meter = cluster.meter()
        post(meter, provider.url, chat())  # connects to the cluster before the variables change
        monkeypatch.setenv("HTTP_PROXY", provider.url)
        with meter.client(verify=False) as proxied:
            monkeypatch.setenv("NO_PROXY", exempt)
            assert proxied.post(closed + CHAT, json=chat()).status_code == 200
        with pytest.raises(httpx2.ConnectError):
            post(meter, closed, chat())
    assert cluster.money() == (provider.bill, 0)


def test_own_transports_and_mounts_are_metered_across_a_redirect(cluster, provider):
    redirect = httpx2.MockTransport(lambda request: httpx2.Response(307, headers={"Location": provider.url + CHAT}))
    mounts = {provider.url: httpx2.HTTPTransport(verify=False)}
    with cluster.meter().client(transport=redirect, mounts=mounts) as client:
        assert client.post("http://mocked" + CHAT, json=chat(stream=True)).status_code == 200
    assert cluster.money() == (provider.bill, 0)
    with pytest.raises(runstate.ConfigError, match=r"such as httpx2\.AsyncHTTPTransport"):
        cluster.meter().async_transport(mounts[provider.url])


def test_a_pickled_meter_shares_the_budget(cluster, provider):
    post(pickle.loads(pickle.dumps(cluster.meter(rpm=5))), provider.url, chat())
    assert cluster.money() == (provider.bill, 0)


def test_a_block_is_charged_what_it_reports(cluster):
    meter = cluster.meter(prices=OUTPUT_PRICE, timeout=0)

    def call():
        return meter.call("local-model", input_tokens=10, max_output_tokens=100)

    async def with_cost():
        async with call() as metered:
            metered.report_usage(input_tokens=10, output_tokens=7, cost="0.5")

    with call() as metered:
        assert cluster.money() == (0, RESERVATION)
        metered.report_usage(input_tokens=10, output_tokens=7)
    with pytest.raises(runstate.ConfigError, match="block is not running"):
        metered.report_usage(input_tokens=10, output_tokens=7)
    asyncio.run(with_cost())
    with pytest.raises(KeyError), call():
        raise KeyError
    with call() as metered:
        metered.report_rejection(retry_after="10m")
    assert cluster.money() == (Decimal("0.507") + RESERVATION, 0)
    with pytest.raises(runstate.TimeoutError), call():
        pass


def test_meter_that_lacks_the_named_budget_of_another_warns_once(cluster, provider, caplog):
    budgets = {"cap": {"limit": "5", "per": "run"}}
    free, intended = cluster.meter(budget=None), cluster.meter(budget=None, budgets={})
    post(free, provider.url, chat())
    post(cluster.meter(budget=None, provider="openai", budgets=budgets), provider.url, chat())
    post(intended, provider.url, chat())
    post(Meter("local", runstate=cluster.rs), provider.url, chat("local-model"))
    free._account.bypass.due_at = 0  # a minute later
    post(free, provider.url, chat())
    eventually(lambda: caplog.messages, what="the warning")
    post(free, provider.url, chat())
    (warning,) = caplog.messages
    assert "meter 'llm': its calls are neither limited by budget 'cap'" in warning
