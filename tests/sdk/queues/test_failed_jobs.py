"""Tests for finding failed jobs and running them again, and for `forget` of `once`."""

import asyncio
import pickle  # noqa: TID251  users hand jobs to other processes
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import ConfigError, ConflictError, NonRetryableError, OnceFailedError, TaskFailedError
from runstate._core.transport.retrying import Transport
from runstate.queues.jobs import listings
from tests.sdk.support.workers import serving


@pytest.fixture
def broken():
    """The inputs on which `invert` raises."""
    return {0}


@pytest.fixture
def invert(client, broken, request):
    def invert(number):
        if number in broken:
            raise ZeroDivisionError(f"bug with {number}")
        return -number

    queue = client.queue(request.node.name, invert, attempts=2, backoff=0, concurrency=4)
    with serving(client):
        yield queue


def test_the_error_has_the_input_traceback_and_attempts(invert):
    with pytest.raises(TaskFailedError) as caught:
        invert(0)
    error = pickle.loads(pickle.dumps(caught.value))
    assert (error.input, error.label, error.attempts, error.job.id) == (0, "0", 2, error.job_id)
    assert error.traceback.splitlines()[1].endswith("in invert")
    shown = "".join(traceback.format_exception(caught.value))
    assert f"runstate retry {error.job_id}" in shown
    assert 'raise ZeroDivisionError(f"bug with {number}")' in shown


def test_a_custom_label_keeps_the_input_out_of_events_and_logs(client, caplog):
    queue = client.queue("labelled", lambda _: 1 / 0, label=lambda request: request["url"], attempts=1)
    events = client.events(types=["task.failed"])
    with serving(client), pytest.raises(TaskFailedError) as caught:
        queue({"token": "secret", "url": "acme.example"})
    event = next(events)
    assert caught.value.label == event.data["label"] == "acme.example"
    assert "secret" not in f"{event} {caplog.text}"
    with pytest.raises(ConfigError, match="label: must return a non-empty string"):
        queue.send({"url": None})


def test_retry_starts_a_generation_that_every_handle_follows(invert, broken):
    job, other = invert.send(0), invert.send(0)
    for _ in range(2):
        with pytest.raises(TaskFailedError) as caught:
            job.result(BEFORE_EXPIRY_SECONDS)
        assert caught.value.attempts == 2
        job.retry()
    with pytest.raises(TaskFailedError):
        job.result(BEFORE_EXPIRY_SECONDS)
    broken.clear()
    assert (
        asyncio.run(other.aretry()).result(BEFORE_EXPIRY_SECONDS) == job.result(BEFORE_EXPIRY_SECONDS) == invert(0) == 0
    )
    assert job.id == other.id
    with pytest.raises(ConflictError, match="SUCCEEDED"):
        job.retry()


def test_retry_leaves_a_waiting_job_unchanged(client):
    job = client.queue("not served").send(1)
    before = job.id
    assert job.retry().id == before


def test_gather_returns_exceptions_in_input_order(invert):
    results = invert.gather([1, 0, 2, 0, 3], accept=lambda result, _: result > -3, return_exceptions=True)
    assert [results[0], results[2]] == [-1, -2]
    assert [(results[index].input, results[index].reason) for index in (1, 3, 4)] == [
        (0, "handler_error: ZeroDivisionError: bug with 0"),
        (0, "handler_error: ZeroDivisionError: bug with 0"),
        (3, "not_accepted"),
    ]
    with pytest.raises(ConfigError, match="omit need="):
        invert.gather([1], need=1, return_exceptions=True)


def test_a_gather_that_cannot_reach_need_shows_the_traceback_of_the_failure(invert):
    with pytest.raises(TaskFailedError) as caught:
        invert.gather([0, 1], need=2)
    assert "in invert" in caught.value.__cause__.traceback


@pytest.mark.parametrize("accept", [None, lambda *_: True])
def test_a_failed_input_fails_the_gather(invert, accept):
    with pytest.raises(TaskFailedError, match=r"1 of 3 inputs failed.*bug with 0") as caught:
        invert.gather([1, 0, 2], accept=accept)
    assert caught.value.__cause__.input == 0


def test_failures_of_a_finished_gather_can_be_listed_and_retried(invert, broken, monkeypatch):
    monkeypatch.setattr(listings, "FAILED_PAGE_SIZE", 2)
    broken.update({7, 19})
    results = invert.gather(range(20), return_exceptions=True)
    assert "in invert" in results[7].traceback
    assert sorted(error.input for error in invert.failed()) == [0, 7, 19]
    broken.clear()
    assert invert.retry_failed() == 3
    assert [results[index].job.result(BEFORE_EXPIRY_SECONDS) for index in (0, 7, 19)] == [0, -7, -19]
    assert (invert.failed(), invert.retry_failed()) == ([], 0)


def test_listing_failures_takes_two_reads_for_more_than_100_jobs(invert, broken, monkeypatch):
    broken.update(range(101))
    invert.gather(range(101), return_exceptions=True)
    reads, request = [], Transport.request

    async def record(self, method, path, *arguments, **options):
        if method == "GET" and "tasks" in path:
            reads.append(path)
        return await request(self, method, path, *arguments, **options)

    monkeypatch.setattr(Transport, "request", record)
    failed = invert.failed()
    assert sorted(error.input for error in failed if "in invert" in error.traceback) == list(range(101))
    assert len(reads) == 2


def test_a_retried_job_reruns_only_its_failed_once_calls(client):
    calls, fixed = [], []

    @client.once(attempts=1)
    def step(name):
        calls.append(name)
        if name == "parse" and not fixed:
            raise ValueError("bug")
        return name

    queue = client.queue("steps", lambda _: [step("fetch"), step("parse")], attempts=2, backoff=0)
    with serving(client):
        job = queue.send("a")
        with pytest.raises(TaskFailedError):
            job.result(HANG_SECONDS)
        fixed.append(True)
        assert job.retry().result(HANG_SECONDS) == ["fetch", "parse"]
    assert calls == ["fetch", "parse", "parse"]


def test_forget_deletes_one_result(client):
    prices = {"acme": 1, "hooli": 1}

    @client.once
    def price(company):
        return prices[company]

    assert price("acme") == price("hooli") == 1
    prices.update(acme=2, hooli=2)
    assert (price.forget(company="acme"), price.forget("acme"), price.forget("other")) == (True, False, False)
    assert (price("acme"), price("hooli")) == (2, 1)
    with pytest.raises(ConfigError, match="same arguments"):
        price.forget()


def test_forget_clears_a_final_failure(client):
    outcomes = [NonRetryableError("bug")]

    @client.once
    async def report():
        if outcomes:
            raise outcomes.pop()
        return "fine"

    for _ in range(2):
        with pytest.raises(OnceFailedError, match="bug") as caught:
            asyncio.run(report())
    assert "forget(...)" in "".join(traceback.format_exception(caught.value))
    assert asyncio.run(report.aforget())
    assert asyncio.run(report()) == "fine"


def test_forget_keeps_the_result_of_other_work_with_the_same_key(client):
    calls = []

    class First:
        @client.once(key=lambda self, topic: topic)
        def research(self, topic):
            calls.append("first")

    class Second:
        @client.once(key=lambda self, topic: topic)
        def research(self, topic):
            calls.append("second")

    first, second = First(), Second()
    for _ in range(2):
        first.research("a")
        second.research("a")
        assert second.research.forget(second, "a")
    assert calls == ["first", "second", "second"]
    with pytest.raises(ConfigError, match="pass its object first"):
        second.research.forget("a")


def test_forget_waits_for_a_running_call(client):
    release, calls = threading.Event(), []

    @client.once
    def slow():
        calls.append(1)
        release.wait(HANG_SECONDS)
        return len(calls)

    with ThreadPoolExecutor() as pool:
        first = pool.submit(slow)
        eventually(lambda: calls, within_seconds=BEFORE_EXPIRY_SECONDS, what="the work to start")
        forgetting = pool.submit(slow.forget)
        threading.Timer(0.2, release.set).start()
        assert (first.result(BEFORE_EXPIRY_SECONDS), forgetting.result(BEFORE_EXPIRY_SECONDS), slow()) == (1, True, 2)
