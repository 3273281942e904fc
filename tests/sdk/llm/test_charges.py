"""Stopped streams, 429s and cached prompts, with the values that the TypeScript SDK is tested with."""

import json
from contextlib import ExitStack, suppress
from decimal import Decimal

import httpx2
import pytest

import runstate
from runstate.llm.formats.base import Stream
from tests.sdk.llm import frames
from tests.sdk.llm.test_meter import CHAT, units
from tests.sdk.support.fixtures import cases

HOST = "http://127.0.0.1"
PRICES = {"large": {"input": "3", "output": "15", "cache_read": "0.30", "cache_write": "3.75"}}
CACHED = {"system": [{"text": "the " * 90_000, "cache_control": {"type": "ephemeral"}}], "max_tokens": 1000}
HIT = {"input_tokens": 100, "cache_read_input_tokens": 90_000, "output_tokens": 500}
MISS = {"input_tokens": 100, "cache_creation_input_tokens": 90_000, "output_tokens": 500}


def event(data):
    return f"data: {json.dumps(data)}\n\n".encode()


def streaming(content, content_type="text/event-stream"):
    return httpx2.Response(200, headers={"content-type": content_type}, content=content)


def client_of(meter, respond):
    return meter.client(transport=httpx2.MockTransport(respond), base_url=HOST)


@pytest.mark.parametrize("case", cases("llm_charges", "stopped"), ids=lambda case: case["name"])
def test_a_stream_that_ends_early_is_charged(cluster, settlements, case):
    def body():
        if "frames" in case:
            yield b"".join(frames.frame(*each) * count for count, each in case["frames"])
        else:
            yield b"".join(event(each) * count for count, each in case["sse"]) or b": waiting\n\n"
        if case["end"] == "break":
            raise httpx2.ReadError("connection reset")

    rule = case.get("stoppedStreams", "estimate")
    meter = cluster.meter(prices=PRICES, input_tpm=200_000, output_tpm=80_000, stopped_streams=rule)
    response = streaming(body(), *[frames.CONTENT_TYPE] * ("frames" in case))
    request = {"model": "large", "stream": True, **case["request"], "p": "the " * case["words"]}
    with client_of(meter, lambda _: response).stream("POST", case["path"], json=request) as opened:
        reserved, chunks = cluster.money()[1], opened.iter_raw()
        with suppress(httpx2.ReadError):
            next(chunks) if case["end"] == "close" else list(chunks)
    (fields,) = settlements
    assert fields["estimated"]
    assert cluster.money() == (Decimal(case["charge"]) if case["tokens"] else reserved, 0)
    if case["tokens"]:
        inputs, counted, outputs = case["tokens"]
        assert (fields["inputTokens"], units(fields)) == (inputs, {"input_tpm": counted, "output_tpm": outputs})


def test_a_format_that_does_not_count_its_output_gives_no_estimate():
    assert Stream(lambda _: None).partial() is None


def test_an_estimate_does_not_change_the_next_one(cluster, settlements):
    meter = cluster.meter(prices=PRICES)
    for words in (8000, 1):
        text = event({"choices": [{"delta": {"content": "the " * words}}]})
        client_of(meter, lambda _, text=text: streaming(text)).post(CHAT, json={"model": "large", "stream": True})
    assert [fields["outputTokens"] for fields in settlements] == [8000, 512]


def test_an_unknown_rule_for_stopped_streams_is_rejected(cluster):
    with pytest.raises(runstate.ConfigError, match='stopped_streams: must be "estimate" or "reservation"'):
        cluster.meter(stopped_streams="free")


@pytest.mark.parametrize("case", cases("llm_charges", "rateLimited"), ids=lambda case: case["name"])
def test_a_429_keeps_its_tokens_and_pauses_only_if_that_helps(cluster, settlements, case):
    response = httpx2.Response(429, headers=case["headers"], json={"error": {"message": case["message"]}})
    request = {"model": "large", "max_tokens": case["maxTokens"], "p": "the " * case["words"]}
    client_of(cluster.meter(prices=PRICES, tpm=case["tpm"]), lambda _: response).post(CHAT, json=request)
    pauses = [quota["cooldownMs"] for quota in settlements[0]["quotas"] if "cooldownMs" in quota]
    assert pauses == ([] if case["pauseMs"] is None else [case["pauseMs"]])
    assert (units(settlements[0]), cluster.money()) == ({"tpm": case["tokens"]}, (0, 0))


def caching_client(cluster, **options):
    """Return a client that has missed the cache once and then hit it 15 times. Its streams report no usage."""
    usages = [MISS, *[HIT] * 15]
    client = client_of(
        cluster.meter(prices=PRICES, timeout=0, **options),
        lambda _: httpx2.Response(200, json={"usage": usages.pop(0)}) if usages else streaming(iter([b""])),
    )
    while usages:
        client.post("/v1/messages", json={"model": "large", **CACHED})
        cluster.server.advance(60)
    return client


def test_agents_with_a_cached_prompt_run_together_but_other_prompts_count_in_full(cluster):
    client, plain = caching_client(cluster, input_tpm=200_000, budget=None), {"system": "the " * 90_000}
    with ExitStack() as streams:
        for body in [*[CACHED] * 8, plain]:
            streams.enter_context(client.stream("POST", "/v1/messages", json={"model": "large", **body}))
        with pytest.raises(runstate.TimeoutError, match="llm:input_tpm"):
            client.post("/v1/messages", json={"model": "large", **plain})


def test_estimates_of_money_expect_the_recent_share_of_cache_reads(cluster):
    client = caching_client(cluster, reserve="estimate")
    before = cluster.money()[0]
    with client.stream("POST", "/v1/messages", json={"model": "large", **CACHED}):
        reserved = cluster.money()[1]
    assert reserved == cluster.money()[0] - before == Decimal("0.0541689")  # a miss costs 0.345
