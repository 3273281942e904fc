"""The disk thread runs jobs in order, delivers results on the event loop, and stops the node on failure."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from runstate_cluster.runtime.disk_thread import MAX_CHECK_CREDIT_S, DiskThread


class Ended(Exception):
    pass


def worked(scenario: Callable[[DiskThread], Coroutine[Any, Any, None]], hangs_s: float = 60.0) -> list[str]:
    """Run a scenario and return the reasons for any fatal exits."""
    reasons: list[str] = []

    def end(reason: str, error: BaseException | None = None) -> Any:
        reasons.append(reason)
        raise Ended(reason)

    async def run() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)  # what `end` raises
        worker = DiskThread(end, hangs_s=hangs_s)
        try:
            await scenario(worker)
        finally:
            worker.close()

    asyncio.run(run())
    return reasons


def test_jobs_run_in_order_on_one_thread_with_callbacks_on_the_loop() -> None:
    async def scenario(worker: DiskThread) -> None:
        seen: list[tuple[int, bool]] = []
        here, threads = threading.get_ident(), set()

        def job(number: int) -> int:
            threads.add(threading.get_ident())
            return number

        for number in range(50):
            worker.submit(lambda number=number: job(number), lambda n: seen.append((n, threading.get_ident() == here)))
        assert await worker.run(lambda: job(50)) == 50
        assert seen == [(number, True) for number in range(50)]
        assert len(threads) == 1
        assert here not in threads

    assert worked(scenario) == []


def test_failed_job_stops_the_node() -> None:
    async def scenario(worker: DiskThread) -> None:
        def fail() -> None:
            raise OSError(28, "No space left on device")

        worker.submit(fail)
        await asyncio.sleep(0.05)
        worker.submit(lambda: None, lambda _: pytest.fail("it went on"))
        await asyncio.sleep(0.05)

    assert worked(scenario) == ["the snapshot thread failed: [Errno 28] No space left on device"]


def test_failed_callback_stops_the_node() -> None:
    async def scenario(worker: DiskThread) -> None:
        def take(_: None) -> None:
            raise KeyError("place")

        worker.submit(lambda: None, take)
        await worker.run(lambda: None)

    assert worked(scenario) == ["handling a result of the snapshot thread failed: KeyError: 'place'"]


def test_run_raises_the_jobs_error_without_stopping_the_node() -> None:
    async def scenario(worker: DiskThread) -> None:
        def fail() -> None:
            raise OSError("broken")

        with pytest.raises(OSError, match="broken"):
            await worker.run(fail)
        assert await worker.run(lambda: 7) == 7

    assert worked(scenario) == []


def test_result_of_a_cancelled_run_is_discarded() -> None:
    async def scenario(worker: DiskThread) -> None:
        go_on = threading.Event()
        waiting = asyncio.ensure_future(worker.run(go_on.wait))
        await asyncio.sleep(0)
        waiting.cancel()
        go_on.set()
        await worker.run(lambda: None)

    assert worked(scenario) == []


def test_hung_job_stops_the_node_but_idle_and_paused_time_do_not_count() -> None:
    async def scenario(worker: DiskThread) -> None:
        go_on = threading.Event()
        for _ in range(20):
            worker.check_hang(1000.0)  # no job is pending
        worker.submit(go_on.wait)
        try:
            worker.check_hang(1000.0)
            worker.check_hang(1000.0)  # the process was paused
            for _ in range(5):
                worker.check_hang(MAX_CHECK_CREDIT_S)
            with pytest.raises(Ended):
                worker.check_hang(MAX_CHECK_CREDIT_S)
        finally:
            go_on.set()

    assert worked(scenario, hangs_s=4.0) == ["the snapshot thread has hung for 4 s: the disk is not responding"]


def test_slow_progress_is_not_a_hang() -> None:
    async def scenario(worker: DiskThread) -> None:
        for _ in range(30):
            done = asyncio.Event()
            worker.submit(lambda: None, lambda _, done=done: done.set())
            for _ in range(3):
                worker.check_hang(MAX_CHECK_CREDIT_S)
            await done.wait()

    assert worked(scenario, hangs_s=4.0) == []


def test_close_finishes_jobs_without_running_callbacks() -> None:
    async def scenario(worker: DiskThread) -> None:
        seen: list[str] = []
        worker.submit(lambda: seen.append("done"), lambda _: seen.append("told"))
        worker.close()
        await asyncio.sleep(0)
        assert seen == ["done"]

    assert worked(scenario) == []
