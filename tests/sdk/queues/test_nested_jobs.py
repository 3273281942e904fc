"""Tests for handlers that wait for other jobs while their worker's concurrency is used up."""

import asyncio
import threading

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import Runstate
from runstate.queues.worker import consumer
from runstate.queues.worker.worker import _QueueConsumer
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving


def test_a_handler_can_call_its_own_queue(client, name):
    @client.queue(name)
    def fibonacci(number):
        return number if number < 2 else fibonacci(number - 1) + fibonacci(number - 2)

    with serving(client):
        assert fibonacci.send(8).result(BEFORE_EXPIRY_SECONDS) == 21


def test_an_async_handler_can_gather_from_its_own_queue(client, name):
    @client.queue(name)
    async def size(path):
        return 1 if len(path) == 2 else 1 + sum(await size.agather([path + "a", path + "b"]))

    with serving(client):
        assert size.send("").result(BEFORE_EXPIRY_SECONDS) == 7


@pytest.mark.slow
def test_a_handler_can_wait_for_its_own_queue_through_another_worker(shared_space, client, name):
    with Runstate(**options(shared_space, run=name, worker="other")) as other:
        first = client.queue(f"{name} 1", lambda depth: client.queue(f"{name} 2")(depth) if depth else "done")
        other.queue(f"{name} 2", lambda depth: other.queue(f"{name} 1")(depth - 1))
        with serving(client), serving(other):
            assert first.send(1).result(BEFORE_EXPIRY_SECONDS) == "done"


def test_a_handler_that_waits_for_another_queue_keeps_its_slot(client, name):
    release, started = threading.Event(), []
    child = client.queue(f"{name} child", lambda _: release.wait(HANG_SECONDS), concurrency=2)

    @client.queue(name)
    def parent(number):
        started.append(number)
        return child(number)

    with serving(client):
        jobs = [parent.send(1), parent.send(2)]
        eventually(lambda: started, what="the work to start")
        with pytest.raises(TimeoutError):
            jobs[1].result(0.3)
        assert started == [1]
        release.set()
        assert jobs[1].result(HANG_SECONDS)


def test_gathering_pages_that_link_to_each_other_names_the_cycle(client, name):
    links, fetched = {"a": ["b", "c"], "b": ["a"], "c": []}, []

    @client.queue(name)
    def crawl(page):
        fetched.append(page)
        return [str(each) for each in crawl.gather(links[page], return_exceptions=True)]

    with serving(client):
        cyclic, plain = crawl.send("a").result(HANG_SECONDS)
    assert cyclic.startswith("DeadlockError: deadlock: job 'a' -> job 'b' -> job 'a'")
    assert (plain, sorted(fetched)) == ("[]", ["a", "b", "c"])


@pytest.mark.slow
@pytest.mark.parametrize("awaited", ["same queue", "other queue", "queue not yet located"])
def test_a_shutdown_returns_a_job_that_waits_for_this_worker(client, name, awaited, monkeypatch):
    monkeypatch.setattr(consumer, "STARVED_SECONDS", 0.2)
    started = []

    async def parent(depth):
        if depth:
            started.append(depth)
            if len(started) == 1:
                stop.set()
                await asyncio.sleep(0.5)  # the worker checks a `threading.Event` every 0.1 s
            return await inner(0)
        return "done"

    outer = client.queue(name, parent, attempts=1)

    async def locate_slowly(worker):
        if worker._name != name and not started:
            await asyncio.Event().wait()
        return await locate(worker)

    locate = _QueueConsumer.locate
    if awaited == "queue not yet located":
        monkeypatch.setattr(_QueueConsumer, "locate", locate_slowly)
    inner = outer if awaited == "same queue" else client.queue(f"{name} inner", parent)
    with serving(client) as stop:
        job = outer.send(1)
        assert stop.wait(BEFORE_EXPIRY_SECONDS)
    with serving(client):
        assert job.result(BEFORE_EXPIRY_SECONDS) == "done"
    assert started == [1, 1]
