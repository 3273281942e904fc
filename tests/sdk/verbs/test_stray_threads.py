"""Warnings about a thread that has not inherited its request."""

import asyncio
import contextvars
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate import use
from runstate._runtime import reporting
from runstate.llm import Meter
from tests.sdk.support.workers import serving

WARNING = "works in the default run"


@pytest.fixture(autouse=True)
def forget_warnings(monkeypatch):
    monkeypatch.setattr(reporting, "_reported", set())


def in_pool(function, *arguments):
    with ThreadPoolExecutor() as pool:
        return pool.submit(contextvars.Context().run, function, *arguments).result()


def metered(client, name):
    with Meter(name, rpm=100, runstate=client).call("model", input_tokens=1, max_output_tokens=1) as call:
        call.report_usage(input_tokens=1, output_tokens=1)


CALLS = {
    "once": lambda client, name: client.once(len, name=name)("May"),
    "budget": lambda client, name: client.budget(name, limit=5, reserve="0.01")(len)("May"),
    "send": lambda client, name: client.queue(name).send("May"),
    "emit": lambda client, name: client.emit("progress"),
    "meter": metered,
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_thread_pool_under_use_is_reported_once(client, name, caplog, call):
    in_pool(call, client, name)
    assert WARNING not in caplog.text
    with use(client.child(key="acme")):
        in_pool(call, client, name)
        in_pool(call, client, name)
    assert caplog.text.count(WARNING) == 1


def test_thread_that_outlives_its_block_is_reported(client, name, caplog):
    with use(client.child(key="acme")):
        summary = client.once(len, name=name)
    in_pool(summary, "May")
    assert WARNING in caplog.text


@pytest.mark.parametrize("is_dropped", [False, True])
def test_block_that_is_stepped_in_copied_contexts_is_reported_unless_dropped(client, caplog, is_dropped):
    def dependency():
        with use(client.child(key="acme")):
            yield

    steps = dependency()
    contextvars.copy_context().run(next, steps)  # as FastAPI does
    contextvars.copy_context().run(steps.close if is_dropped else lambda: next(steps, None))
    assert ("write `async def`" in caplog.text) != is_dropped


def test_thread_pool_in_a_handler_is_reported_if_its_job_has_a_run(client, name, caplog):
    summary = client.once(len, name=name)
    queue = client.queue(name, lambda month: in_pool(summary, month))
    with use(client.child(key="acme")):
        job = queue.send("May")
    with serving(client):
        job.result(HANG_SECONDS)
    assert caplog.text.count(WARNING) == 1


def test_threads_that_know_their_run_are_quiet(client, name, caplog):
    summary, shared = client.once(len, name=name), client.run("cache").once(len, name=name)
    queue, outside = client.queue(name, lambda month: summary(month)), contextvars.copy_context()

    def own_request():
        with use(client.child(key="globex")):
            summary("May")

    with serving(client), use(client.child(key="acme")):
        in_pool(contextvars.copy_context().run, summary, "May")
        in_pool(own_request)
        in_pool(shared, "May")
        in_pool(client.slots(name, max=1)(len), "May")
        outside.run(asyncio.run, asyncio.to_thread(queue, "May"))  # another request of an async web server
    assert not caplog.messages
