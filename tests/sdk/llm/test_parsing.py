"""Requests are measured, and outcomes are read from responses, without any I/O."""

import json

import pytest

from runstate.llm import readers, requests
from runstate.llm.estimates import HISTORY_CALLS, Estimator
from runstate.llm.formats import FORMATS, rate_limits
from runstate.llm.prices import Prices
from runstate.llm.usage import REJECTED, UNKNOWN, Demand, Usage
from tests.sdk.support.fixtures import cases

RESPONSES = {case["name"]: case for case in cases("llm", "responses")}


def read(reader, body, size):
    return b"".join(reader.feed(body[at : at + size]) for at in range(0, len(body), size)) + reader.finish()


def described(outcome):
    if outcome.cooldown_seconds is not None:
        return "cooldown"
    if outcome in (UNKNOWN, REJECTED):
        return "reservation" if outcome == UNKNOWN else "nothing"
    return {"output_tokens": 0, **outcome.usage.total().counts()}


@pytest.mark.parametrize(("path", "kind"), cases("llm", "paths"))
def test_a_path_is_metered_free_or_unmetered(path, kind):
    assert (requests.api_of(path) or ("unmetered" if requests.paid_endpoint("", path) else "free")) == kind


@pytest.mark.parametrize("case", cases("llm", "requests"), ids=lambda case: case["name"])
def test_a_request_is_measured(case):
    demand = requests.measure(case["api"], "http://provider", json.loads(case["body"]), case["body"].encode())
    measured = demand.input_tokens, demand.input_bound, demand.output_limit, demand.choices, demand.opaque
    assert measured == tuple(case[name] for name in ("inputTokens", "inputBound", "outputLimit", "choices", "opaque"))


def test_asking_for_stream_usage_keeps_the_rest_of_the_request():
    body = {"stream": True, "stream_options": {"include_obfuscation": False}, "user": "é\ud83d"}
    options = {"include_obfuscation": False, "include_usage": True}
    assert json.loads(requests.with_stream_usage("chat", body)) == {**body, "stream_options": options}
    assert requests.with_stream_usage("chat", {**body, "stream_options": options}) is None
    assert requests.with_stream_usage("responses", body) is None


@pytest.mark.parametrize("name", RESPONSES)
def test_the_outcome_and_the_body_do_not_depend_on_chunks_or_line_ends(name):
    case = RESPONSES[name]
    for line_end in ("\n", "\r\n", "\r"):
        body = case["body"].replace("\n", line_end).encode()
        for size in (1, 7, len(body)):
            api = case["api"]
            reader = readers.EventReader(api, hide_usage=False) if case["stream"] else readers.BodyReader(api)
            assert read(reader, body, size) == body
            assert described(reader.outcome) == case["outcome"]


def test_only_a_chunk_with_nothing_but_usage_is_hidden():
    filters = b'data: {"choices":[],"prompt_filter_results":[]}\n\n'
    body = filters + RESPONSES["usage chunk"]["body"].encode()
    (hidden,) = (line for line in body.split(b"\n") if b"prompt_tokens" in line)
    assert read(readers.EventReader("chat", hide_usage=True), body, 5) == body.replace(hidden + b"\n\n", b"")
    body = RESPONSES["usage in the last choice"]["body"].encode()
    assert read(readers.EventReader("chat", hide_usage=True), body, 5) == body


def test_text_is_forwarded_and_the_finish_reason_waits_for_the_usage():
    text, stop, usage, *_ = (event + b"\n\n" for event in RESPONSES["usage chunk"]["body"].encode().split(b"\n\n"))
    reader = readers.EventReader("chat", hide_usage=True)
    assert [reader.feed(event) for event in (text, stop, usage)] == [text, b"", stop]
    assert reader.done


@pytest.mark.parametrize("api", FORMATS)
def test_a_malformed_response_passes_and_is_charged_its_reservation(api):
    values = [
        '{"usage":[1],"choices":3,"type":{},"response":"x"}',
        '{"usage":{"prompt_tokens":"9"}}',
        '{"usageMetadata":{"promptTokenCount":[]},"candidates":[{"index":{}}],"output":[{"type":1}]}',
        "[1]",
        "{",
        "\xff",
    ]
    for value in values:
        event = f"data: {value}\n\n".encode("latin-1")
        for reader, body in (
            (readers.BodyReader(api), event[6:]),
            (readers.EventReader(api, hide_usage=False), event),
        ):
            assert read(reader, body, 4) == body
            assert reader.outcome == UNKNOWN


@pytest.mark.parametrize(("headers", "seconds"), cases("llm", "retryAfter"))
def test_a_429_names_its_cooldown(headers, seconds):
    assert rate_limits.rate_limited(headers, b"").cooldown_seconds == seconds


def test_googles_429_names_its_cooldown_in_the_body():
    error = {"error": {"code": 429, "details": [{"reason": "quota"}, {"retryDelay": "20.5s"}]}}
    for body in (error, [error]):
        assert rate_limits.rate_limited({}, json.dumps(body).encode()).cooldown_seconds == 20.5


@pytest.mark.parametrize(("headers", "seconds"), cases("llm", "exhausted"))
def test_headers_name_the_reset_of_a_limit_that_is_used_up(headers, seconds):
    assert rate_limits.exhausted_seconds(headers) == seconds


def test_an_account_without_credit_starts_no_cooldown():
    assert rate_limits.rate_limited({"retry-after": "9"}, b'{"error":{"code":"insufficient_quota"}}') == REJECTED


def test_the_estimate_follows_recent_output_while_money_covers_the_limit():
    estimator, demand = Estimator(), Demand("m", 100, 656, output_limit=64_000, choices=2)
    assert estimator.expected(demand, refund=True) == (100, 8192)
    for output in range(HISTORY_CALLS):
        estimator.record(demand, Usage(100, 200 - output))
    assert estimator.expected(demand, refund=True) == (100, 200)
    assert estimator.expected(demand, refund=False) == (100, 128_000)
    assert (estimator.worst_input(demand), Prices(None, None).output_bound(demand)) == (656, 128_000)


def test_input_that_the_provider_adds_is_learned():
    estimator, demand = Estimator(), Demand("m", 100, 656, output_limit=None, opaque=True)
    estimator.record(demand, Usage(30_100, 9000))
    assert estimator.expected(demand, refund=True) == (30_100, 9000)
    assert estimator.worst_input(demand) == 30_656
    assert estimator.expected(Demand("m", 100, 656, 10), refund=True) == (100, 10)
