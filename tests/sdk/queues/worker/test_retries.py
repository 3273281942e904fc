"""Tests for the retry policy of queues: backoff, time limits, final errors, and scheduling with `send`."""

import asyncio
import gc
import logging
import threading
from datetime import timedelta

import pytest

import runstate
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS
from runstate import Backoff, ConfigError, NonRetryableError, TaskFailedError
from tests.sdk.support.workers import serving


def next_delay_ms(events):
    return next(events).data["delayMs"]


def fail(_):
    raise ConnectionError("provider is down")


def test_backoff_grows_to_its_maximum():
    backoff = Backoff(timedelta(seconds=2), factor=3, max="1 minute", jitter=False)
    assert [backoff.delay(attempt) for attempt in (1, 2, 3, 4, 5, 10_000)] == [2, 6, 18, 54, 60, 60]
    assert Backoff("1h", jitter=False).delay(2) == 3600


def test_jitter_shortens_a_delay_by_up_to_half():
    delays = {Backoff().delay(3) for _ in range(200)}
    assert len(delays) > 100
    assert all(2 <= delay <= 4 for delay in delays)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"backoff": -1}, "backoff"),
        ({"backoff": "400d"}, "at most 365 days"),
        ({"timeout": 0}, "omit it for no time limit"),
        ({"non_retryable": ValueError()}, "exception class"),
    ],
)
def test_rejects_invalid_retry_settings(client, name, settings, message):
    with pytest.raises(ConfigError, match=message):
        client.queue(name, len, **settings)


def test_rejects_invalid_backoff():
    with pytest.raises(ConfigError, match="at least 1"):
        Backoff(factor=0.5)
    with pytest.raises(ConfigError, match="shorter than the initial delay"):
        Backoff("1m", max="1s")


def test_default_backoff_outlasts_a_five_second_outage(client, name, memory_server):
    queue, events = client.queue(name, fail), client.events(types=["task.retried"])
    with serving(client):
        job, delays = queue.send("a"), []
        for _ in range(4):
            delays.append(next_delay_ms(events))
            memory_server.advance(delays[-1] / 1000)
        with pytest.raises(TaskFailedError) as caught:
            job.result(BEFORE_EXPIRY_SECONDS)
    assert caught.value.attempts == 5
    assert all(limit / 2 <= delay <= limit for delay, limit in zip(delays, [1000, 2000, 4000, 8000], strict=True))


def test_the_retry_delay_of_the_queue_applies_unless_backoff_is_given(client, name):
    events = client.events(types=["task.retried"])
    for own, backoff, low, high in [("a", None, 300_000, 600_000), ("b", Backoff(7, jitter=False), 7000, 7000)]:
        client.mailboxes.ensure(name + own, retry_delay_seconds=600)
        queue = client.queue(name + own, fail, backoff=backoff)
        with serving(client, queues=[queue]):
            queue.send("a")
            assert low <= next_delay_ms(events) <= high


def test_backoff_sets_the_delay_of_the_retry(fresh):
    queue = fresh.queue("q", fail, backoff=Backoff(99.5, jitter=False))
    events = fresh.events(types=["task.retried"])
    with serving(fresh):
        queue.send("a", delay="1ms")
        assert next_delay_ms(events) in (99_500, 100_000)


class NotFound(NonRetryableError):
    pass


@pytest.mark.parametrize("error", [NotFound("404"), KeyError("404")])
@pytest.mark.parametrize("in_once", [False, True])
def test_a_final_error_is_not_retried(client, name, error, in_once):
    calls = []

    def fetch(url):
        calls.append(url)
        raise error

    queue = client.queue(name, client.once(fetch) if in_once else fetch, non_retryable=LookupError)
    with serving(client), pytest.raises(TaskFailedError, match="404"):
        queue.send("a").result(HANG_SECONDS)
    assert calls == ["a"]


def test_timeout_cancels_an_async_handler_and_retries(client, name, start_timeout):
    cancelled = []

    @client.queue(name, timeout="200ms", backoff=0)
    async def fetch(url):
        try:
            if runstate.context().attempt == 1:
                start_timeout()
                await asyncio.sleep(600)
        except asyncio.CancelledError:
            cancelled.append(url)
            raise
        return runstate.context().attempt

    with serving(client):
        job = fetch.send("a")
        assert job.result(BEFORE_EXPIRY_SECONDS) == 2
    assert cancelled == ["a"]
    error = client.scopes.join(name).task(job.id).status()["lastError"]
    assert error == "TimeoutError: the attempt exceeded timeout=0.2 s"


def test_timeout_frees_the_worker_from_a_stuck_thread_and_charges_its_reservation(client, name, start_timeout):
    client.setup(budgets={name: {"limit": 10}}, slots={name: {"max": 1}})
    release, signals = threading.Event(), []

    @client.queue(name, timeout="200ms", attempts=1, slots=name, budget={"name": name, "reserve": 1})
    def fetch(url):
        if url == "stuck":
            signals.append(runstate.context().signal)
            start_timeout()
            release.wait(600)
        return url

    with serving(client):
        stuck = fetch.send("stuck")
        assert fetch.send("next").result(BEFORE_EXPIRY_SECONDS) == "next"
        assert signals[0].is_set()
        release.set()
    with pytest.raises(TaskFailedError, match="exceeded timeout"):
        stuck.result(0)
    assert client.scopes.join(name).budget(name).status()["spentMinor"] == "200"


@pytest.mark.slow
def test_timeout_lets_the_once_key_of_a_stuck_thread_expire(client, name, start_timeout):
    release, signals = threading.Event(), []

    @client.queue(name, timeout="200ms", backoff=0)
    @client.once(lease="10m")
    def fetch(url):
        signals.append(runstate.context().signal)
        if len(signals) == 1:
            start_timeout()
            release.wait(600)
        return len(signals)

    with serving(client):
        assert fetch.send("a").result(BEFORE_EXPIRY_SECONDS) == 2
        assert signals[0].is_set()
        release.set()


def test_timeout_gives_up_the_slot_of_a_stream_that_a_stuck_thread_reads(client, name, start_timeout):
    release, signals = threading.Event(), []

    @client.slots(name, max=1)
    def pages():
        yield runstate.context().signal

    @client.queue(name, timeout="500ms", attempts=1)
    def crawl(url):
        for signal in pages():
            signals.append(signal)
            start_timeout()
            release.wait(600)

    with serving(client):
        with pytest.raises(TaskFailedError, match="timeout"):
            crawl.send("a").result(HANG_SECONDS)
        lost = signals[0].is_set()
        release.set()
    assert lost


@pytest.mark.parametrize("times_out", [False, True])
def test_failed_attempt_frees_its_open_stream_without_garbage_collection(
    client, name, start_timeout, monkeypatch, times_out
):
    monkeypatch.setattr(logging.getLogger("runstate"), "disabled", True)  # captured records keep the traceback
    pages = client.slots(name, lambda: (yield), max=1)

    def broken(url):
        stream = pages()
        next(stream)
        raise LookupError

    async def stuck(url):
        stream = pages()
        next(stream)
        start_timeout()
        await asyncio.Event().wait()

    queue = client.queue(name, stuck if times_out else broken, timeout="500ms", attempts=1)
    gc.disable()
    try:
        with serving(client):
            with pytest.raises(TaskFailedError):
                queue.send("a").result(BEFORE_EXPIRY_SECONDS)
            assert client.slots(name, lambda: "free", timeout=BEFORE_EXPIRY_SECONDS)() == "free"
    finally:
        gc.enable()


@pytest.mark.real_time("the handler must return within a time limit that its wait has exceeded")
def test_timeout_does_not_count_the_wait_for_a_slot(client, name):
    queue = client.queue(name, client.slots(name, max=1)(lambda url: url), timeout="200ms", attempts=1)
    with serving(client):
        with client.slots(name, max=1):
            job = queue.send("a")
            with pytest.raises(TimeoutError, match="has not ended"):
                job.result(0.7)
        assert job.result(HANG_SECONDS) == "a"


def test_priority_and_delay_order_the_jobs(client, name, memory_server):
    started = []
    queue = client.queue(name, started.append)
    queue.send("delayed", priority=9, delay=timedelta(minutes=5))
    queue.send("low", priority=-1)
    queue.send("normal")
    asyncio.run(queue.asend("high", priority=1))
    with serving(client):
        queue.send("low").result(BEFORE_EXPIRY_SECONDS)
        memory_server.advance("5m")
        queue.send("delayed").result(BEFORE_EXPIRY_SECONDS)
    assert started == ["high", "normal", "low", "delayed"]
    with pytest.raises(ConfigError, match="priority"):
        queue.send("a", priority=0.5)


@pytest.mark.parametrize("configured", [False, True])
def test_failures_reach_stderr_only_without_logging(client, name, configured, capsys, monkeypatch):
    monkeypatch.setattr(logging.getLogger("runstate"), "propagate", configured)  # pytest has a root handler
    queue = client.queue(name, fail, attempts=2, backoff=0)
    with serving(client), pytest.raises(TaskFailedError):
        queue("https://acme.example/1")
    printed = capsys.readouterr().err
    if configured:
        assert printed == ""
    else:
        assert "https://acme.example/1" in printed
        assert "failed on attempt 1 and will be retried: ConnectionError: provider is down" in printed
        assert printed.count("Traceback") == 1


@pytest.mark.parametrize(("attempts", "calls"), [(None, 5), (2, 2)])
def test_once_in_a_job_limits_failures_only_if_it_declares_attempts(client, name, attempts, calls):
    seen = []

    @client.once(name=name, attempts=attempts)
    def plan():
        seen.append(True)
        raise ConnectionError("the provider is down")

    research = client.queue(name, lambda _: plan(), attempts=5, backoff=0)
    with serving(client), pytest.raises(TaskFailedError, match="the provider is down"):
        research(None)
    assert len(seen) == calls
