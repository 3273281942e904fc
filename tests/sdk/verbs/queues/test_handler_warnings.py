"""Warnings about calls that block a worker or repeat work."""

import asyncio

import pytest

from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import RetryLater, TimeoutError
from runstate._runtime import worker_loop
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


def test_gather_of_a_string_warns(client, name, caplog):
    count = client.queue(name, len)
    with serving(client):
        assert count.gather(["ab"]) == [2]
        assert not caplog.messages
        assert count.gather("ab") == [1, 1]
    assert "gather got one string" in caplog.text
