"""Tests for a worker's life: what its handlers raise, signals, forks and the shutdown timeout."""

import argparse
import asyncio
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time

import pytest

import runstate.testing
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import ConfigError, TaskFailedError
from runstate._core.work.deliveries import LeasedMessage
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving


class UnprintableError(Exception):
    def __str__(self):
        raise RuntimeError


def raising(error):
    def handler(*_):
        raise error

    return handler


def as_kind(kind, handler):
    async def async_handler(*arguments):
        return handler(*arguments)

    return {"sync": handler, "async": async_handler, "awaitable": lambda *arguments: async_handler(*arguments)}[kind]


def status(client, job):
    found = client.scope(client.run_id()).task(job.id).status()
    return found["state"], found["attempt"]


async def until_logged(caplog, text):
    await asyncio.to_thread(eventually, lambda: text in caplog.text, what=f"the log says {text!r}")


def serve_until_failed(client, job):
    """Serve in the main thread, where an exception could end the process. Return the job's error."""
    stop, errors = threading.Event(), []

    def wait():
        try:
            job.result(BEFORE_EXPIRY_SECONDS)
        except TaskFailedError as error:
            errors.append(error)
        finally:
            stop.set()

    threading.Thread(target=wait).start()
    client.serve(signal=stop)
    return errors[0]


@pytest.mark.parametrize("kind", ["sync", "async", "awaitable"])
@pytest.mark.parametrize(
    ("handler", "cause"),
    [
        (lambda _: argparse.ArgumentParser().parse_args(["--unknown"]), "SystemExit(2)"),
        (raising(asyncio.CancelledError()), "CancelledError"),
        (raising(KeyboardInterrupt()), "KeyboardInterrupt"),
        (raising(UnprintableError()), "UnprintableError"),
    ],
)
def test_whatever_a_handler_raises_is_a_failed_attempt_with_backoff(client, name, kind, handler, cause):
    events = client.events(types=["task.retried"])
    backoff = runstate.Backoff("20ms", jitter=False)
    error = serve_until_failed(client, client.queue(name, as_kind(kind, handler), attempts=2, backoff=backoff).send(1))
    assert cause in str(error)
    assert "test_worker.py" in error.traceback
    assert (error.attempts, next(events).data["delayMs"]) == (2, 20)


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt()])
def test_exit_in_a_task_of_a_handler_fails_only_the_attempt(client, name, error):
    async def handler(input):
        await asyncio.gather(as_kind("async", raising(error))(input))

    assert repr(error) in str(serve_until_failed(client, client.queue(name, handler, attempts=1).send(3)))


def test_aserve_tells_ctrl_c_from_a_keyboard_interrupt_of_its_handler(client, name, caplog):
    async def handler(_):
        signal.raise_signal(signal.SIGINT)
        await until_logged(caplog, f"queue {name!r} is stopping")
        raise KeyboardInterrupt

    job = client.queue(name, handler, attempts=1).send(1)
    with pytest.raises(KeyboardInterrupt):
        asyncio.run(client.aserve())
    assert status(client, job) == ("FAILED", 1)
    assert "is stopping because its task was cancelled; waiting for 1 running job" in caplog.text


@pytest.mark.parametrize("kind", ["sync", "async", "awaitable"])
def test_sys_exit_in_the_handler_of_a_consumer_fails_only_the_delivery(client, name, kind):
    client.mailboxes.ensure(name, max_attempts=1)
    box, stop = client.scopes.create().mailbox(name), threading.Event()
    ticket = box.submit(1, key="k")
    box.consume(as_kind(kind, raising(SystemExit(2))), on_error=lambda *_: stop.set(), stop_event=stop)
    assert ticket.result()["reason"] == "handler_error: HandlerError: the handler raised SystemExit(2)"


@pytest.fixture
def exit_on_sigterm():
    before = signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.mark.usefixtures("exit_on_sigterm")
def test_aserve_leaves_sigterm_to_a_program_that_handles_it(client, name):
    client.queue(name, as_kind("async", signal.raise_signal)).send(signal.SIGTERM.value)
    with pytest.raises(SystemExit, match="7"):
        asyncio.run(client.aserve())


def test_sigterm_stops_every_aserve_after_its_running_job(client, name, caplog):
    async def paid_call(prompt):
        signal.raise_signal(signal.SIGTERM)
        await until_logged(caplog, f"queue {name!r} is stopping")

    busy, idle = client.queue(name, paid_call), client.queue(f"{name} idle", len)

    async def main():
        await asyncio.gather(client.aserve(queues=[idle]), client.aserve(queues=[busy]))

    job = busy.send("a")
    asyncio.run(main())
    assert status(client, job) == ("SUCCEEDED", 1)
    assert f"queue {name!r} is stopping because it received SIGTERM; waiting for 1 running job" in caplog.text
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def test_worker_reports_that_another_client_ended_its_run(client, name, shared_space, caplog):
    with runstate.Runstate(**options(shared_space, run=name)) as other:
        client.queue(name, lambda _: other.stop()).send(1)
        client.serve()
    assert "is stopping because its run has ended" in caplog.text


@pytest.mark.parametrize("is_async", [False, True])
def test_shutdown_timeout_returns_a_job_without_using_an_attempt(client, name, is_async, caplog):
    signals = []

    def export(_):
        signals.append(runstate.context().signal)
        os.kill(os.getpid(), signal.SIGTERM)
        return signals[0].wait(600)

    async def aexport(input):
        return await export(input)

    job = client.queue(name, aexport if is_async else export, attempts=1).send("all")
    with pytest.raises(ConfigError, match="shutdown_timeout"):
        client.serve(shutdown_timeout="soon")
    client.serve(shutdown_timeout="50ms")
    assert status(client, job) == ("PENDING", 0)
    assert "its worker stopped" in str(signals[0].reason)
    assert "because shutdown_timeout=50ms has passed" in caplog.text


def test_job_whose_result_is_in_flight_is_not_logged_as_unfinished(client, name, caplog, monkeypatch):
    caplog.set_level("INFO", "runstate")
    stop, send = threading.Event(), LeasedMessage._send

    async def send_slowly(*arguments):
        stop.set()
        await until_logged(caplog, "is stopping")
        await asyncio.sleep(0.2)  # outlasts the shutdown timeout
        return await send(*arguments)

    monkeypatch.setattr(LeasedMessage, "_send", send_slowly)
    client.mailboxes.ensure(name)
    box = client.scopes.create().mailbox(name)
    ticket = box.submit(1, key="k")
    box.consume(lambda _, delivery: delivery.complete(), stop_event=stop, shutdown_timeout="1ms")
    assert ticket.result()["state"] == "SUCCEEDED"
    assert "is stopping" in caplog.text
    assert "running job" not in caplog.text
    assert "returning" not in caplog.text


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # Python 3.12 warns about forking with threads
def test_sigterm_ends_a_child_that_a_handler_has_just_forked(client, name):
    stop = threading.Event()

    def convert(seconds):
        stop.set()
        children = []
        for _ in range(3):
            children.append(multiprocessing.get_context("fork").Process(target=time.sleep, args=[seconds]))
            children[-1].start()
            children[-1].terminate()
        return [child.join() or child.exitcode for child in children]

    job = client.queue(name, convert).send(HANG_SECONDS)
    client.serve(signal=stop)
    assert job.result(HANG_SECONDS) == [-signal.SIGTERM] * 3


def test_handler_of_a_cancelled_job_gets_the_reason(client, name, memory_server):
    signals, started = [], threading.Event()

    def export(_):
        signals.append(runstate.context().signal)
        started.set()
        signals[0].wait(HANG_SECONDS)

    job = client.queue(name, export).send("all")
    with serving(client):
        assert started.wait(HANG_SECONDS)
        client.scope(client.run_id()).task(job.id).cancel("the user pressed stop")
        memory_server.advance(1)  # also renews the lease
        assert signals[0].wait(HANG_SECONDS)
        assert str(signals[0].reason) == "the job was cancelled: the user pressed stop"


def test_error_of_a_job_whose_last_lease_expired_says_that_its_worker_died(client, name, memory_server):
    job = client.queue(name, attempts=1).send("huge")
    assert client.scope(client.run_id()).mailbox(name).admit(lease_seconds=600) is not None
    memory_server.advance(601)
    with pytest.raises(TaskFailedError, match="the worker died") as caught:
        job.result(HANG_SECONDS)
    assert caught.value.reason == "attempts_exhausted"


DAEMON_WORKER = f"""
import asyncio, atexit, threading
atexit.register(lambda: worker.join(1))  # after the SDK's own handler, so that the thread has time to complain
import runstate as rs
from runstate._core.runtime import loop
loop.EXIT_SECONDS = {HANG_SECONDS}
loop.CUT_OFF_SECONDS = {HANG_SECONDS}
busy = threading.Event()
double, slow = rs.queue("double", lambda n: 2 * n), rs.queue("slow", lambda _: (busy.set(), rs.sleep("1h")))
@rs.queue("waiting")
async def waiting(_):
    await slow.asend(1)
    await asyncio.sleep(600)
(worker := threading.Thread(target=rs.serve, daemon=True)).start()
print(double(2), waiting.send(1) and busy.wait())
"""


@pytest.mark.slow
def test_worker_in_a_daemon_thread_ends_quietly():
    with runstate.testing.server():
        done = subprocess.run([sys.executable, "-c", DAEMON_WORKER], capture_output=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"4 True\n", b"")


INTERRUPTED_WORKER = f"""
import asyncio, os, sys, threading
import runstate as rs
from runstate._core.runtime import loop
loop.LAST_REQUESTS_SECONDS = {HANG_SECONDS}
loop.CUT_OFF_SECONDS = {HANG_SECONDS}
rs.configure(run="exit")
busy = threading.Barrier(3)
@rs.once(name="blocks", lease="10m")
def block(_):
    busy.wait()
    threading.Event().wait()
@rs.once(name="sleeps", lease="10m")
async def sleep(_):
    await asyncio.to_thread(busy.wait)
    await asyncio.sleep(600)
rs.setup(budgets=dict(llm=dict(limit=5)))
options = dict(lease="10m", concurrency=2, budget=dict(name="llm", reserve=1))
jobs = [rs.queue("blocks", block, **options).send(1), rs.queue("sleeps", sleep, **options).send(1)]
threading.Thread(target=rs.serve, daemon=True).start()
busy.wait()
if not os.fork():
    jobs[0].status()
    sys.exit()
os.wait()
print(*(job.status().state for job in jobs))
raise KeyboardInterrupt
"""


@pytest.mark.slow
def test_exit_returns_the_jobs_and_once_keys_of_a_daemon_thread_but_a_forked_child_does_not():
    with runstate.testing.server() as server:
        done = subprocess.run([sys.executable, "-c", INTERRUPTED_WORKER], capture_output=True, text=True)
        assert done.stdout == "running running\n", done.stderr
        assert done.stderr.endswith("KeyboardInterrupt\n")
        client = server.client(run="exit")
        for name in ("blocks", "sleeps"):
            status = client.queue(name).send(1).status()
            assert (status.state, status.attempt) == ("waiting", 0)
            assert client.once(lambda _: "free", name=name)(1) == "free"
        assert float(client.scopes.create().budget("llm").status()["spent"]) == 2


EXIT_DURING_A_TOOL = f"""
import asyncio, atexit, threading, time
import runstate as rs
from runstate._core.runtime import loop
loop.LAST_REQUESTS_SECONDS = {HANG_SECONDS}
loop.CUT_OFF_SECONDS = {HANG_SECONDS}
atexit.register(time.sleep, 0.5)  # between the end of Python's thread pools and that of the SDK
rs.configure(run="exit")
busy = threading.Event()
@rs.queue("tools", durable=True, attempts=1, lease="10m")
async def agent(_):
    while True:
        await asyncio.to_thread(busy.set)
agent.send(1)
threading.Thread(target=rs.serve, daemon=True).start()
busy.wait()
"""


@pytest.mark.slow
def test_thread_pool_that_the_exit_has_closed_does_not_fail_a_durable_job():
    with runstate.testing.server() as server:
        done = subprocess.run([sys.executable, "-c", EXIT_DURING_A_TOOL], capture_output=True)
        status = server.client(run="exit").queue("tools").send(1).status()
    assert (status.state, status.attempt, done.stderr) == ("waiting", 0, b"")


def test_a_failure_from_before_the_send_says_that_it_is_old(client, name):
    def cause_of(job):
        with pytest.raises(TaskFailedError, match=r"^ZeroDivisionError") as caught:
            job.result(HANG_SECONDS)
        return str(caught.value.__cause__)

    queue = client.queue(name, lambda count: 1 / count, attempts=1)
    with serving(client):
        assert "earlier run" not in cause_of(queue.send(0))
        again = queue.send(0)
        assert f"runstate retry {again.id}" in cause_of(again).partition("from an earlier run")[2]
        assert "earlier run" not in cause_of(again.retry())
