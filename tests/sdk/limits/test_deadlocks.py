"""Work that waits on itself raises an error that names the cycle, and other waits are left alone."""

import asyncio
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import DeadlockError, Runstate, TaskFailedError, TimeoutError
from runstate._core.runtime import awaiters
from runstate._core.session.session import Space
from runstate._core.waits import deadlocks
from tests.sdk.support.settings import in_a_run, options
from tests.sdk.support.workers import serving

pytestmark = pytest.mark.slow

LONG_SECONDS = 0.4  # many times as long as detection takes with the delays below


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    monkeypatch.setattr(deadlocks, "CHECK_SECONDS", (0.02, 0.05))
    monkeypatch.setattr(deadlocks, "REPORT_SECONDS", (0.02, 0.05))
    monkeypatch.setattr(deadlocks, "SPACING_SECONDS", 0.01)
    monkeypatch.setattr(awaiters, "SCAN_SECONDS", 0.01)


@pytest.fixture
def name(request):
    return request.node.name[-60:]


@pytest.fixture
def client(shared_space, name):
    with Runstate(**options(shared_space, run=name)) as made:
        yield made


@pytest.fixture
def reported(monkeypatch):
    """The bodies of the reports that are sent."""
    bodies, request = [], Space.request

    def record(self, method, path, body=None, **more):
        if path == "/waits/report":
            bodies.append(body)
        return request(self, method, path, body, **more)

    monkeypatch.setattr(Space, "request", record)
    return bodies


def errors_of(*calls):
    """Run the calls at the same time, and return the exceptions that they raise."""
    with ThreadPoolExecutor(len(calls)) as pool:
        return [error for future in [pool.submit(call) for call in calls] if (error := future.exception(HANG_SECONDS))]


def test_one_call_chain_is_detected(fresh):
    @fresh.once
    def again(number):
        return again(number)

    @fresh.once
    async def fan_out(number):
        return await asyncio.gather(fan_out(number))

    @fresh.slots("pair", max=2)
    def descend():
        descend()

    with pytest.raises(DeadlockError, match=r"deadlock: once 'again:.* -> once 'again:"):
        again(1)
    with pytest.raises(DeadlockError, match="once 'fan_out:"):
        asyncio.run(fan_out(1))
    with pytest.raises(DeadlockError, match="pool 'pair'"):
        descend()
    run = fresh.scopes.create()
    with run.claim("a/b"), pytest.raises(DeadlockError, match="claim 'a/b'"):
        run.claim("a/b").acquire(wait=True)
    run.claim("a/b").acquire().release()  # the claim did not pass to the failed waiter


def test_slots_deadlock_only_within_one_key(client, name):
    @client.slots(name, max=1, key=lambda host, *rest: host)
    def fetch(host, *rest):
        return fetch(*rest) if rest else host

    assert fetch("a", "b") == "b"
    with pytest.raises(DeadlockError, match=r"pool '.*\[a\]'"):
        fetch("a", "b", "a")


def test_a_job_that_waits_for_itself_fails(fresh):
    @fresh.queue("jobs", attempts=1)
    def job(number):
        return job(number)

    with serving(fresh), pytest.raises(TaskFailedError, match="DeadlockError: deadlock: "):
        job.send(1).result(HANG_SECONDS)


def test_a_handler_that_takes_the_slot_of_its_own_job_fails(fresh):
    fresh.setup(slots={"gpu": {"max": 1}})

    @fresh.queue("jobs", slots="gpu", attempts=1)
    @fresh.slots("gpu")
    def job(number):
        return number

    with serving(fresh):
        with pytest.raises(TaskFailedError, match=r"deadlock: .*pool 'gpu'"):
            job.send(1).result(HANG_SECONDS)
        status = fresh.scopes.create().pool("gpu").status()
    assert (status["waiting"], status["unitsInUse"]) == (0, 0)


def test_forgetting_a_call_from_inside_it(client):
    @client.once
    def fetch(number):
        fetch.forget(number)

    with pytest.raises(DeadlockError, match="once 'fetch:"):
        fetch(1)


def test_the_victim_leaves_the_wait_queue_and_its_timeout_handler_applies(client, name):
    with client.slots(name, max=1):
        with pytest.raises(TimeoutError) as raised, client.slots(name):
            pass
        assert client.scopes.create().pool(name).status()["waiting"] == 0
    assert isinstance(raised.value, DeadlockError)
    assert raised.value.code == "DEADLOCK"
    assert len(raised.value.details["cycle"]) == 1
    with client.slots(name, timeout=BEFORE_EXPIRY_SECONDS):
        pass


def test_one_of_the_callers_that_fill_a_pool_fails(client, name):
    full = threading.Barrier(3)

    @client.slots(name, max=3)
    def outer():
        full.wait(HANG_SECONDS)
        with client.slots(name):
            pass

    assert [type(error) for error in errors_of(outer, outer, outer)] == [deadlocks.DeadlockTimeoutError]


def test_the_wait_with_the_shorter_timeout_fails_when_pools_are_taken_in_opposite_order(client, name):
    both = threading.Barrier(2)

    def take(first, second, timeout):
        with client.slots(f"{first} {name}", max=1):
            both.wait(HANG_SECONDS)
            with client.slots(f"{second} {name}", timeout=timeout):
                pass

    (error,) = errors_of(lambda: take("a", "b", 600), lambda: take("b", "a", HANG_SECONDS))
    assert [label[:7] for label in error.details["cycle"]] == ["pool 'b", "pool 'a"]


def test_equal_waits_share_a_report_and_fail_together(client, name, reported):
    @client.slots(name, max=1)
    async def fan_out(width):
        return await asyncio.gather(*[fan_out(0) for _ in range(width)], return_exceptions=True)

    assert all(isinstance(outcome, DeadlockError) for outcome in asyncio.run(fan_out(20)))
    assert max(len(report["waits"]) for report in reported) == 1


def test_async_claims_in_opposite_order(shared_space):
    async def work(client, run):
        a, b = await run.claim("a").acquire(), await run.claim("b").acquire()

        async def take(held, key):
            async with held:
                await run.claim(key).run(lambda _: None, wait=True)

        outcomes = await asyncio.gather(take(a, "b"), take(b, "a"), return_exceptions=True)
        assert {type(each) for each in outcomes} == {type(None), deadlocks.DeadlockTimeoutError}

    in_a_run(shared_space, work)


def test_jobs_that_wait_for_each_other_through_gather_and_once(client, name):
    @client.queue(f"books {name}", attempts=1)
    def book(title):
        return chapters.gather([title], need=1)

    @client.once
    async def summary(title):
        return await book.acall(title)

    @client.queue(f"chapters {name}", attempts=1)
    async def chapters(title):
        return await summary(title)

    with serving(client), pytest.raises(TaskFailedError, match=r"job .*Emma.* -> ") as raised:
        book.send("Emma").result(HANG_SECONDS)
    assert all(part in str(raised.value) for part in ("a group of jobs", "of queue 'chapters", "of queue 'books"))


def test_a_job_that_holds_the_slot_that_its_child_needs(client, name):
    client.setup(slots={name: {"max": 1}})

    @client.queue(name, slots=name, attempts=1)
    def job(depth):
        return job.gather([depth - 1]) if depth else 0

    with serving(client, concurrency=2), pytest.raises(TaskFailedError, match=r"\(pending\) -> pool '"):
        job.send(1).result(HANG_SECONDS)


def test_a_task_that_the_holder_does_not_await_is_not_reported(client, name, reported):
    tasks = []

    @client.slots(name, max=1)
    async def crawl(depth):
        if depth:
            tasks.append(asyncio.create_task(crawl(depth - 1)))
            await asyncio.sleep(LONG_SECONDS)
        return depth

    async def main():
        return await crawl(1), await tasks[0]

    assert asyncio.run(main()) == (1, 0)
    assert not reported


def test_nested_slots_wait_for_a_holder_that_is_not_blocked(client, name, reported):
    entered = threading.Event()

    def other():
        with client.slots(name, max=2):
            entered.set()
            eventually(lambda: len(reported) > 5, what="several reports")

    def nested():
        entered.wait(HANG_SECONDS)
        with client.slots(name), client.slots(name):
            eventually(lambda: reported[-1]["waits"] == [], what="the withdrawal")

    assert errors_of(other, nested) == []


def test_a_lease_outside_a_block_may_be_released_by_another_thread(client, reported):
    run = client.scopes.create()
    releasing = threading.Timer(LONG_SECONDS, run.claim("k").acquire().release)
    releasing.start()
    run.claim("k").acquire(wait=True).release()
    releasing.join()
    assert not reported


def test_a_cycle_that_cannot_be_proved_is_logged(client, name, monkeypatch, caplog):
    monkeypatch.setattr(deadlocks, "SUSPECT_SECONDS", 0.05)

    @client.slots(name, max=1)
    async def crawl(depth):
        if depth:
            child = asyncio.create_task(crawl(depth - 1))
            await asyncio.to_thread(eventually, lambda: "deadlock: pool '" in caplog.text, what="a warning")
            return [child]
        return []

    async def main():
        await (await crawl(1))[0]

    asyncio.run(main())
    assert caplog.text.count("possible deadlock") == 1


PROGRAM = """
import sys
if "gevent" in sys.argv:
    from gevent import monkey
    monkey.patch_all()
import runstate

def meet():
    print("holding", flush=True)
    input()

@runstate.once(key=lambda side: side)
def work(side):
    if side != sys.argv[1]:
        return "taken over"
    meet()
    return work({"a": "b", "b": "a"}[side])

try:
    print(work(sys.argv[1]))
except runstate.DeadlockError as error:
    print(error)
"""


@pytest.mark.parametrize("mode", ["threads", "gevent"])
def test_two_processes_that_call_each_other(memory_server, tmp_path, mode):
    (tmp_path / "program.py").write_text(PROGRAM)
    environ = tree_environ() | memory_server.environ() | {"RUNSTATE_RUN": mode}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "env": environ}
    command = [sys.executable, os.fspath(tmp_path / "program.py")]
    with subprocess.Popen([*command, "a", mode], **pipes) as a, subprocess.Popen([*command, "b", mode], **pipes) as b:
        try:
            assert [a.stdout.readline(), b.stdout.readline()] == ["holding\n"] * 2
            print(file=a.stdin, flush=True)
            print(file=b.stdin, flush=True)
            failure, result = sorted(process.communicate(timeout=HANG_SECONDS)[0] for process in (a, b))
        finally:
            a.kill()
            b.kill()
    assert result == "taken over\n"
    assert failure.startswith("deadlock: once 'work:")
    assert all(f"once 'work:{side}' (held by" in failure for side in "ab")
