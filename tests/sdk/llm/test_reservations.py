"""A reservation covers the most that a request allows, and a request that cannot succeed is not repeated."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import httpx2
import pytest

from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import BudgetExceededError, ConfigError, RetryLater, TaskFailedError, step
from runstate._core.values import money
from runstate.llm import estimates
from runstate.llm.accounts import accounting
from runstate.llm.estimates import Estimator
from runstate.llm.models import largest_image, largest_output
from runstate.llm.prices import Prices
from runstate.llm.usage import Usage
from tests.sdk.llm.test_formats import OWN_PRICES, demand_of
from tests.sdk.support.fixtures import cases
from tests.sdk.support.workers import serving

URL = "http://provider.test/v1/chat/completions"
THINKER = {"input": 0, "output": 60}
REQUEST = {"model": "thinker", "messages": [{"role": "user", "content": "Research the tides."}]}


class ProviderError(Exception):
    """Like the errors of OpenAI's client, it has a code that its message does not show."""

    def __init__(self, message, code):
        super().__init__(message)
        self.code = code


def long_answer(_request):
    choice = {"index": 0, "message": {"role": "assistant", "content": "A report."}, "finish_reason": "stop"}
    return httpx2.Response(200, json={"choices": [choice], "usage": {"prompt_tokens": 10, "completion_tokens": 30_000}})


def thinking_client(cluster, provider=long_answer, **entry):
    return cluster.meter(prices={"thinker": {**THINKER, **entry}}).client(transport=httpx2.MockTransport(provider))


@pytest.mark.parametrize(("model", "output", "image"), cases("llm", "largest"))
def test_a_model_has_the_largest_output_and_image_of_its_family(model, output, image):
    assert (largest_output(model), largest_image(model)) == (output, image)


@pytest.mark.parametrize(("name", "path", "body", "dollars"), cases("llm", "reservations"))
def test_the_reservation_is_the_most_that_a_request_allows(name, path, body, dollars):
    assert money.text(Prices(OWN_PRICES, None).bound(demand_of(f"http://h{path}", body), 1000).amount) == dollars


def test_each_file_reserves_the_largest_image():
    content = [{"type": "image_url", "image_url": {"url": "https://example.com/a.png"}}] * 20
    demand = demand_of(URL, {"model": "gpt-4o-mini", "messages": [{"role": "user", "content": content}]})
    assert Estimator().worst_input(demand) > 20 * 48_169


@pytest.mark.parametrize("tokens", [0, "many", 1.5])
def test_a_stated_largest_output_must_be_a_count(tokens):
    with pytest.raises(ConfigError, match="max_output_tokens"):
        Prices({"thinker": {**THINKER, "max_output_tokens": tokens}}, None)


@pytest.mark.parametrize(("path", "body", "reply"), cases("llm", "continued"))
def test_a_request_counts_the_response_that_it_continues_once_that_has_been_seen(cluster, path, body, reply):
    url = f"http://provider.test{path}"
    unseen = demand_of(url, body)
    provider = httpx2.MockTransport(lambda _: httpx2.Response(200, json=reply))
    with cluster.meter(prices=OWN_PRICES).client(transport=provider) as http:
        http.post(url, json={"model": "m"})
    seen = demand_of(url, body)
    assert (unseen.opaque, seen.opaque) == (True, False)
    assert (seen.input_bound - unseen.input_bound, seen.input_tokens - unseen.input_tokens) == (97_000, 97_000)


@pytest.mark.parametrize("streams", [False, True])
def test_a_job_that_resumes_in_another_process_counts_the_response_in_its_history(cluster, streams):
    def provider(_request):
        reserved.append(cluster.money()[1])
        reply = {"id": f"resp_{len(reserved)}", "usage": {"input_tokens": 90_000, "output_tokens": 7000}}
        event = json.dumps({"type": "response.completed", "response": reply})
        return httpx2.Response(200, text=f"data: {event}\n\n") if streams else httpx2.Response(200, json=reply)

    @step
    def change_worker():
        if estimates._tokens:
            estimates._tokens.clear()
            raise RetryLater(0)

    def research(_):
        request = {"model": "reader", "stream": streams}
        http.post("http://provider.test/v1/responses", json=request)
        change_worker()
        http.post("http://provider.test/v1/responses", json={**request, "previous_response_id": "resp_1"})

    reserved = []
    meter = cluster.meter(prices={"reader": {"input": 10, "output": 0}})
    with meter.client(transport=httpx2.MockTransport(provider)) as http:
        queue = cluster.rs.agent("research", research, lease="10m")
        with serving(cluster.rs):
            queue.send("tides").result(HANG_SECONDS)
    assert [round(amount, 2) for amount in reserved] == [0, Decimal("0.97")]


def test_only_the_latest_responses_are_remembered(monkeypatch):
    monkeypatch.setattr(estimates, "_tokens", type(estimates._tokens)())
    monkeypatch.setattr(estimates, "RESPONSES_MAX", 1)
    for reference in ("older", "newer"):
        estimates.remember_context(Usage(3, 4, reference=reference))
    assert [estimates.context_tokens(reference) for reference in ("older", "newer")] == [None, 7]


def test_ten_calls_without_an_output_limit_stay_within_the_budget_and_explain_their_wait_once(
    cluster, caplog, monkeypatch
):
    def provider(request):
        billed.append(request)
        assert may_answer.wait(HANG_SECONDS)
        return long_answer(request)

    monkeypatch.setattr(accounting, "WAIT_SECONDS", 0.02)
    monkeypatch.setattr(accounting, "LOOKUP_INTERVAL_SECONDS", 0)
    billed = []
    may_answer = threading.Event()
    with thinking_client(cluster, provider, max_output_tokens=30_000) as http, ThreadPoolExecutor(10) as threads:
        calls = [threads.submit(http.post, URL, json=REQUEST) for _ in range(2)]
        eventually(lambda: len(billed) == 2, what="the calls that fit")
        calls += [threads.submit(http.post, URL, json=REQUEST) for _ in range(8)]
        eventually(lambda: caplog.records, what="the warning")
        may_answer.set()
    assert [isinstance(call.exception(), BudgetExceededError) for call in calls[2:]] == [True] * 8
    assert (len(billed), cluster.money()) == (2, (Decimal("3.6"), 0))
    assert caplog.messages == [
        "meter 'llm': calls wait because others have reserved budget 'llm'. A request for model 'thinker' has no "
        "output limit, so it reserves 1.8 for up to 30000 output tokens. Set an output limit in the request, such as "
        "max_tokens, or raise the budget."
    ]


def test_a_wait_for_a_slot_is_not_blamed_on_the_reservation(cluster, caplog, monkeypatch):
    async def check(*arguments):
        await original(*arguments)
        checked.set()

    original = accounting.WaitCheck._check
    checked = threading.Event()
    monkeypatch.setattr(accounting.WaitCheck, "_check", check)
    meter = cluster.meter(concurrency=1, provider="openai")
    with ThreadPoolExecutor(1) as threads, meter.client(transport=httpx2.MockTransport(long_answer)) as http:
        with meter.call("gpt-4o", input_tokens=1, max_output_tokens=1):
            monkeypatch.setattr(accounting, "WAIT_SECONDS", 0.02)
            waiting = threads.submit(http.post, URL, json={**REQUEST, "model": "gpt-4o"})
            assert checked.wait(HANG_SECONDS)
        assert waiting.result(HANG_SECONDS).is_success
    assert not caplog.records


def test_the_token_quota_does_not_take_the_largest_output(cluster):
    meter = cluster.meter(tpm=200_000, provider="openai")
    with meter.call("gpt-5", input_tokens=100) as call:
        assert (call._ticket._taken["llm:tpm"], cluster.money()[1]) == (100 + 4096, Decimal("1.280125"))


def test_a_reservation_above_the_whole_limit_fails_the_job_at_once(cluster):
    with thinking_client(cluster) as http:
        research = cluster.rs.agent("research", lambda _: http.post(URL, json=REQUEST).status_code, lease="10m")
        with serving(cluster.rs):
            job = research.send("tides")
            with pytest.raises(TaskFailedError, match=r"7\.68 needed\. .* Set an output limit") as failure:
                job.result(HANG_SECONDS)
    assert (failure.value.attempts, failure.value.budget, cluster.money()) == (1, "llm", (0, 0))


def test_a_budget_that_is_only_spent_leaves_the_job_its_attempts(cluster):
    with thinking_client(cluster, max_output_tokens=60_000) as http:
        http.post(URL, json=REQUEST)
        with pytest.raises(BudgetExceededError) as refusal:
            http.post(URL, json=REQUEST)
    assert "exhausted" not in refusal.value.details


@pytest.mark.parametrize("durable", [False, True])
def test_a_request_that_exceeds_the_context_window_is_sent_twice(cluster, durable):
    def provider(request):
        sent.append(request)
        error = {"message": "too many tokens", "type": "invalid_request_error", "code": "context_length_exceeded"}
        return httpx2.Response(400, json={"error": error})

    def grade(_):
        error = http.post(URL, json=REQUEST).json()["error"]
        raise ProviderError(error["message"], error["code"])

    sent = []
    with thinking_client(cluster, provider, max_output_tokens=1000) as http:
        grades = cluster.rs.queue("grades", grade, durable=durable, backoff=0, lease="10m")
        with serving(cluster.rs), pytest.raises(TaskFailedError, match="too many tokens") as failure:
            grades.send("a long row").result(HANG_SECONDS)
    assert (len(sent), failure.value.attempts) == (2, 2)
