"""Which holders count as waiting for a call. Each case holds `LEASE` and reaches a probe in a different way."""

import asyncio
import concurrent.futures as futures
import subprocess
import sys
import threading
import time
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from itertools import count

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate._core.runtime import awaiters, frame_leases
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.threads import resolve_awaitable, run_coroutine, run_in_thread

LEASE = "lease"
CERTAIN, UNCERTAIN, UNRELATED = True, False, None


@pytest.fixture(autouse=True)
def fresh_scans(monkeypatch):
    scan, periods = awaiters._blocked_threads, count(-1, -1)
    monkeypatch.setattr(awaiters, "_blocked_threads", lambda _: scan(next(periods)))


class Probe:
    """A call that lasts until the search gives the expected answer, or for a moment if it must find nothing."""

    def __init__(self, expected):
        self.expected = expected
        self.seen = []

    async def _search(self):
        until = time.monotonic() + 0.05
        while CERTAIN not in self.seen and (time.monotonic() < until or self.expected not in self.seen):
            await asyncio.sleep(0.005)
            self.seen.append(awaiters.blocked_leases(frame_leases.CALLER.get()).get(LEASE))
            assert time.monotonic() < until + HANG_SECONDS, self.seen[-1]

    def block(self):
        run_sync(self._search())

    async def wait(self):
        await run_async(self._search())


def check(case, expected):
    probe = Probe(expected)
    resolve_awaitable(case(probe))
    assert probe.seen[-1] is expected
    assert not frame_leases._by_frame


def started(target):
    thread = threading.Thread(target=target)
    thread.start()
    return thread


def in_pool(wait):
    def case(probe):
        with futures.ThreadPoolExecutor() as pool:
            wait(pool, probe.block)

    return case


def first_of_two(pool, call):
    futures.wait([pool.submit(call), futures.Future()], return_when=futures.FIRST_COMPLETED)


BLOCKING = {
    "the same thread": (CERTAIN, lambda probe: probe.block()),
    "asyncio.run": (CERTAIN, lambda probe: asyncio.run(probe.wait())),
    "run_coroutine": (CERTAIN, lambda probe: run_coroutine(probe.wait())),
    "join": (CERTAIN, lambda probe: started(probe.block).join()),
    "join with a timeout": (UNCERTAIN, lambda probe: started(probe.block).join(HANG_SECONDS)),
    "result": (CERTAIN, in_pool(lambda pool, call: pool.submit(call).result())),
    "result with a timeout": (UNCERTAIN, in_pool(lambda pool, call: pool.submit(call).result(HANG_SECONDS))),
    "map": (CERTAIN, in_pool(lambda pool, call: list(pool.map(lambda _: call(), [1])))),
    "shutdown": (CERTAIN, in_pool(lambda pool, call: pool.submit(call))),
    "wait for all": (CERTAIN, in_pool(lambda pool, call: futures.wait([pool.submit(call)]))),
    "wait for the first": (UNCERTAIN, in_pool(first_of_two)),
    "as_completed": (CERTAIN, in_pool(lambda pool, call: list(futures.as_completed([pool.submit(call)])))),
}


@pytest.mark.parametrize("name", BLOCKING)
def test_a_blocking_holder_waits_through(name):
    expected, reach = BLOCKING[name]

    def case(probe):
        with frame_leases.FrameLease(LEASE):
            reach(probe)

    check(case, expected)


async def task_group(probe):
    async with asyncio.TaskGroup() as group:
        group.create_task(probe.wait())


async def timeout_block(probe):
    async with asyncio.timeout(HANG_SECONDS):
        await probe.wait()


async def race(probe):
    rivals = [asyncio.ensure_future(probe.wait()), asyncio.get_running_loop().create_future()]
    await asyncio.wait(rivals, return_when=asyncio.FIRST_COMPLETED)


async def unawaited_task(probe):
    ended = asyncio.Event()
    task = asyncio.ensure_future(probe.wait())
    task.add_done_callback(lambda _: ended.set())
    await ended.wait()


async def blocking_call(probe):
    probe.block()


async def blocking_bridge(probe):
    run_coroutine(probe.wait())


async def back_to_the_loop(probe):
    loop = asyncio.get_running_loop()
    await run_in_thread(lambda: resolve_awaitable(probe.wait(), loop))


def awaiting(name, expected, reach):
    return pytest.param(expected, reach, id=name)


@pytest.mark.parametrize(
    ("expected", "reach"),
    [
        awaiting("the same task", CERTAIN, lambda probe: probe.wait()),
        awaiting("a task", CERTAIN, lambda probe: asyncio.ensure_future(probe.wait())),
        awaiting("gather", CERTAIN, lambda probe: asyncio.gather(asyncio.gather(probe.wait()), asyncio.sleep(0))),
        awaiting("shield", CERTAIN, lambda probe: asyncio.shield(probe.wait())),
        awaiting("TaskGroup", CERTAIN, task_group),
        awaiting("wait for all", CERTAIN, lambda probe: asyncio.wait([asyncio.ensure_future(probe.wait())])),
        awaiting("wait_for without a limit", CERTAIN, lambda probe: asyncio.wait_for(probe.wait(), None)),
        awaiting("a blocking call in a task", CERTAIN, lambda probe: asyncio.ensure_future(blocking_call(probe))),
        awaiting("a nested loop", CERTAIN, blocking_bridge),
        awaiting("to_thread", CERTAIN, lambda probe: asyncio.to_thread(probe.block)),
        awaiting("a thread that uses the loop", CERTAIN, back_to_the_loop),
        awaiting("wait_for", UNCERTAIN, lambda probe: asyncio.wait_for(probe.wait(), HANG_SECONDS)),
        awaiting("timeout", UNCERTAIN, timeout_block),
        awaiting(
            "wait with a timeout",
            UNCERTAIN,
            lambda p: asyncio.wait([asyncio.ensure_future(p.wait())], timeout=HANG_SECONDS),
        ),
        awaiting("wait for the first", UNCERTAIN, race),
        awaiting("a task that it never awaits", UNRELATED, unawaited_task),
    ],
)
def test_an_async_holder_waits_through(expected, reach):
    async def case(probe):
        with frame_leases.FrameLease(LEASE):
            await reach(probe)

    check(case, expected)


@pytest.mark.parametrize("inside", [True, False])
def test_only_a_timeout_inside_the_block_makes_it_uncertain(inside):
    async def timeout_inside(probe):
        with frame_leases.FrameLease(LEASE):
            async with asyncio.timeout(HANG_SECONDS):
                await probe.wait()

    async def timeout_outside(probe):
        async with asyncio.timeout(HANG_SECONDS):
            with frame_leases.FrameLease(LEASE):
                await probe.wait()

    check(timeout_inside if inside else timeout_outside, UNCERTAIN if inside else CERTAIN)


def test_another_task_of_the_loop_does_not_count():
    async def case(probe):
        async def holder():
            with frame_leases.FrameLease(LEASE):
                await asyncio.sleep(600)

        other = asyncio.ensure_future(holder())
        await asyncio.sleep(0)
        await probe.wait()
        other.cancel()

    check(case, UNRELATED)


@pytest.mark.parametrize("expected", [CERTAIN, UNRELATED], ids=["running", "suspended"])
def test_a_generator_counts_only_while_it_runs(expected):
    def blocking(probe):
        def items():
            with frame_leases.FrameLease(LEASE):
                yield probe.block() if expected else None

        for _ in items():
            expected or probe.block()

    async def awaiting(probe):
        async def items():
            with frame_leases.FrameLease(LEASE):
                yield await probe.wait() if expected else None

        async for _ in items():
            expected or await probe.wait()

    check(blocking, expected)
    check(awaiting, expected)


@contextmanager
def wrapped():
    with frame_leases.FrameLease(LEASE):
        yield


@asynccontextmanager
async def async_wrapped():
    with wrapped():
        yield


def test_a_context_manager_holds_for_its_block():
    async def case(probe):
        async with async_wrapped():
            await probe.wait()

    check(case, CERTAIN)


def test_a_block_that_another_thread_could_exit_does_not_count():
    def exit_stack(probe):
        with ExitStack() as stack:
            stack.enter_context(wrapped())
            probe.block()

    async def async_exit_stack(probe):
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(async_wrapped())
            await probe.wait()

    def by_hand(probe):
        block = wrapped()
        block.__enter__()
        probe.block()
        block.__exit__(None, None, None)

    for case in (exit_stack, async_exit_stack, by_hand):
        check(case, UNRELATED)


def test_holding_a_lease_for_each_step_of_a_stream_does_not_accumulate():
    for _ in range(3):
        with frame_leases.FrameLease(LEASE):
            assert frame_leases.inherited_leases() == [LEASE]


COLLECTS_DURING_THE_SCAN = """
import gc, threading
from runstate._core.runtime import awaiters

for allocations in range(1, 30):
    for _ in range(8):  # the scan allocates a frame object for each new thread
        threading.Thread(target=threading.Event().wait, daemon=True).start()
    gc.collect()
    garbage = [threading.local()]
    garbage.append(garbage)
    del garbage
    gc.set_threshold(gc.get_count()[0] + allocations)
    awaiters._blocked_threads(allocations)
assert gc.isenabled()
"""


def test_a_garbage_collection_during_the_scan_of_threads_does_not_freeze_the_process():
    subprocess.run([sys.executable, "-c", COLLECTS_DURING_THE_SCAN], check=True, timeout=HANG_SECONDS)
