"""Each API format is read and priced as the shared fixture says, without any I/O."""

import json
from urllib.parse import urlsplit

import pytest

from runstate import ConfigError
from runstate._core.values import money
from runstate.llm import readers, requests
from runstate.llm.prices import Prices
from runstate.llm.usage import UNKNOWN, Usage
from tests.sdk.llm import frames
from tests.sdk.llm.test_parsing import read
from tests.sdk.support.fixtures import cases

OWN_PRICES = dict(cases("llm", "ownPrices"))


def demand_of(url, request, headers=None):
    content = json.dumps(request).encode()
    return requests.measure(requests.api_of(urlsplit(url).path, content), url, request, content, headers)


def response_of(case):
    if "frames" in case:
        return frames.CONTENT_TYPE, b"".join(frames.frame(*each) for each in case["frames"])
    if "sse" in case:
        return "text/event-stream", "".join(f"data: {json.dumps(each)}\r\n\r\n" for each in case["sse"]).encode()
    return "application/json", json.dumps(case["json"]).encode()


@pytest.mark.parametrize("case", cases("llm", "calls"), ids=lambda case: case["name"])
def test_a_call_is_charged(case):
    demand, (content_type, body) = demand_of(case["url"], case["request"]), response_of(case)
    reader = readers.reader_for(demand.api, content_type, streams=False, hide_usage=False)
    assert read(reader, body, 7) == body
    outcome = reader.outcome
    if outcome.usage is None:
        assert case["charge"] == ("reservation" if outcome == UNKNOWN else "cooldown")
        return
    bill, total = Prices(OWN_PRICES, None).price_of(demand, outcome.usage, outcome.cost), outcome.usage.total()
    assert (money.text(bill.amount), [total.input_tokens, total.output_tokens]) == (case["charge"], case["tokens"])
    assert list(bill.unpriced) == case.get("unpriced", [])


@pytest.mark.parametrize(("url", "body", "unpriced"), cases("llm", "unaccountable"))
def test_a_request_shows_what_has_no_price(url, body, unpriced):
    assert Prices(OWN_PRICES, None).unpriced(demand_of(url, body)) == unpriced


def test_another_models_format_on_bedrock_is_not_metered():
    assert requests.api_of("/model/amazon.titan-embed-text-v2:0/invoke", b'{"inputText":"hi"}') is None


def test_a_tier_in_a_header_is_reserved_for():
    demand = demand_of("http://h/models/m:generateContent", {}, {"x-vertex-ai-llm-shared-request-type": "priority"})
    assert demand.variant == {"service_tier": "priority"}


def test_the_reservation_covers_an_image_as_output():
    demand = demand_of("http://h/models/gemini-3-pro-image-preview:generateContent", {})
    assert money.text(Prices(None, None).worst(demand, 0, 1000).amount) == "0.12"


def test_the_end_of_a_converse_message_waits_for_its_usage():
    stop, usage = frames.frame("messageStop", {}), frames.frame("metadata", {"usage": {"inputTokens": 1}})
    reader = readers.FrameReader("converse")
    assert [reader.feed(stop), reader.feed(usage), reader.done] == [b"", stop + usage, True]


@pytest.mark.parametrize("body", [b"<html>not a stream</html>", bytes(40), frames.frame("metadata", {})[:-1]])
def test_malformed_frames_pass_and_are_charged_the_reservation(body):
    reader = readers.FrameReader("converse")
    assert (read(reader, body, 5), reader.outcome) == (body, UNKNOWN)


@pytest.mark.parametrize(("path", "body", "dollars"), cases("llm", "cacheWrites"))
def test_the_reservation_covers_the_cache_write_that_a_request_asks_for(path, body, dollars):
    demand = demand_of(f"http://h{path}", {"model": "m", **body})
    assert money.text(Prices(OWN_PRICES, None).worst(demand, 200_000, 0).amount) == dollars


@pytest.mark.parametrize("long", [5, {"input": 1, "output": 1}, {"above": 0, "input": 1, "output": 1}, {"above": 9}])
def test_incomplete_prices_for_a_long_context_are_rejected(long):
    with pytest.raises(ConfigError, match=r"prices\['m'\]\['long_context'\]"):
        Prices({"m": {"input": 1, "output": 1, "long_context": long}}, None)


def test_the_entry_for_a_request_without_a_model_yields_to_that_of_the_billed_model():
    prices = Prices({"": {"input": 1, "output": 1}, "m": {"input": 3, "output": 3}}, None)
    demand = demand_of("http://h/v1/responses", {"prompt": {"id": "pmpt_1"}})
    charges = [prices.price_of(demand, Usage(1_000_000, model=model)).amount for model in ("m-2026-10-20", "other")]
    assert list(map(money.text, charges)) == ["3", "1"]
