"""Warnings about calls that block a worker or repeat work."""

import asyncio

import pytest

from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import Job, RetryLater, TimeoutError, sse
from runstate._core.runtime import worker_loop
from tests.sdk.support.workers import serving


@pytest.mark.parametrize(
    ("wait", "remedy"),
    [
        (lambda queue: queue.send(1).result("10ms"), "aresult"),
        (lambda queue: queue.gather([1], timeout="10ms"), "agather"),
    ],
)
def test_async_handler_that_blocks_on_a_job_is_reported_once(client, name, caplog, wait, remedy):
    unserved = client.queue(f"{name}-unserved")

    @client.queue(name)
    async def blocks(_):
        with pytest.raises(TimeoutError):
            wait(unserved)

    with serving(client):
        blocks.gather([1, 2], need=2)
    (warning,) = caplog.messages
    assert "blocks the worker's event loop" in warning
    assert remedy in warning


def test_any_other_blocking_call_is_reported_while_it_waits(client, name, caplog, monkeypatch):
    monkeypatch.setattr(worker_loop, "PATIENCE_SECONDS", 0.01)
    browser = client.slots(name, max=1)

    @client.queue(name)
    async def blocks(_):
        with browser:
            return "rendered"

    with serving(client):
        with browser:
            job = blocks.send(1)
            eventually(lambda: "asyncio.to_thread" in caplog.text, what="the warning")
        assert job.result(HANG_SECONDS) == "rendered"


def run_beside_worker(client, name, route):
    """Call a function with a finished job, on the event loop of `aserve`. Return that job."""

    async def main():
        stop = asyncio.Event()
        queue = client.agent(name, lambda text: text, stream=True)
        worker = asyncio.create_task(client.aserve(signal=stop))
        job = await queue.asend("tides")
        await job.aresult(HANG_SECONDS)
        route(job)
        stop.set()
        await worker
        return job

    return asyncio.run(main())


@pytest.mark.parametrize("read", [Job.stream, sse])
def test_blocking_read_of_a_stream_beside_aserve_is_reported_once(client, name, caplog, read):
    run_beside_worker(client, name, lambda job: [*read(job), *read(job)])
    (warning,) = caplog.messages
    assert "code beside `aserve()` blocks the worker's event loop" in warning
    assert "`async for" in warning


@pytest.mark.parametrize("wait", [lambda job, _: job.result("1s"), lambda _, queue: queue.gather([1], timeout="1s")])
def test_long_wait_beside_aserve_is_reported(client, name, caplog, monkeypatch, wait):
    unserved = client.queue(f"{name}-unserved")
    job = unserved.send(1)

    def route(_):
        monkeypatch.setattr(worker_loop, "PATIENCE_SECONDS", 0)
        with pytest.raises(TimeoutError):
            wait(job, unserved)

    run_beside_worker(client, name, route)
    assert "code beside `aserve()` blocks the worker's event loop" in caplog.text


def test_finished_result_beside_aserve_and_a_read_after_it_are_quiet(client, name, caplog):
    job = run_beside_worker(client, name, Job.result)
    assert list(job.stream()) == []
    assert not caplog.messages


def test_waits_outside_the_workers_loop_are_quiet(client, name, caplog):
    count = client.queue(f"{name}-count", len)
    in_thread = client.queue(f"{name}-thread", lambda text: count(text) + sum(count.gather([text])))

    @client.queue(name)
    async def outer(text):
        return await in_thread.acall(text) + await asyncio.to_thread(count, text) + count.send(text).status().attempt

    async def notebook():
        return outer.send("tides").result(HANG_SECONDS)

    with serving(client):
        assert asyncio.run(notebook()) == 16
    assert not caplog.messages


@pytest.mark.parametrize("interruption", [ConnectionError("reset"), RetryLater(0)], ids=["failure", "postponed"])
@pytest.mark.parametrize("kind", ["unnamed", "named", "durable"])
def test_restarted_handler_is_warned_of_an_unnamed_gather(client, name, caplog, interruption, kind):
    read, warned = client.queue(f"{name}-read", len), []

    @client.queue(name, backoff=0, durable=kind == "durable")
    def research(topic):
        read.gather([topic], name="sources" if kind == "named" else None)
        warned.append(caplog.text.count("without name="))
        if len(warned) < 3:
            raise interruption

    with serving(client):
        research("tides")
    assert warned == ([0, 1, 1] if kind == "unnamed" else [0, 0, 0])
