"""`ReusedThreads`, the threads of `serve(reuse_threads=True)`."""

import asyncio
import os
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import TypeVar

import pytest

from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate._core.runtime import threads as module
from runstate._core.runtime.threads import ReusedThreads, run_in_thread

T = TypeVar("T")

FORK_AND_EXIT = """
import os, queue, threading
from runstate._core.runtime import threads

threads.IDLE_SECONDS = 3600
reused, children = threads.ReusedThreads(), queue.Queue()
reused.start(threading.Event().wait)  # never returns
reused.start(lambda: children.put(os.fork()))
print(os.waitpid(children.get(), 0)[1])
"""


@pytest.fixture
def threads(monkeypatch: pytest.MonkeyPatch) -> Iterator[ReusedThreads]:
    monkeypatch.setattr(module, "IDLE_SECONDS", 3600)
    made = ReusedThreads()
    yield made
    made.close()


def call(threads: ReusedThreads, function: Callable[[], T]) -> T:
    """Return the function's result once its thread is idle."""
    result = asyncio.run(run_in_thread(function, threads))
    eventually(lambda: threads._idle, what="the thread is idle")
    return result


def test_the_next_call_gets_the_thread_but_not_the_context_variables(threads: ReusedThreads) -> None:
    customer = ContextVar("customer", default="nobody")

    def work() -> tuple[threading.Thread, str]:
        inherited = customer.get()
        customer.set("acme")
        return threading.current_thread(), inherited

    thread, _ = call(threads, work)
    assert call(threads, work) == (thread, "nobody")


def test_no_call_waits_for_a_thread(threads: ReusedThreads) -> None:
    async def meet() -> list[int]:
        barrier = threading.Barrier(50, timeout=HANG_SECONDS)
        return await asyncio.gather(*[run_in_thread(barrier.wait, threads) for _ in range(50)])

    call(threads, lambda: None)
    assert sorted(asyncio.run(meet())) == list(range(50))


def test_an_idle_thread_keeps_neither_the_function_nor_its_result(threads: ReusedThreads) -> None:
    def work() -> set[str]:
        return {"a report"}

    references = [weakref.ref(work), weakref.ref(call(threads, work))]
    del work
    assert [reference() for reference in references] == [None, None]


def test_idle_threads_end_without_losing_a_call(threads: ReusedThreads, monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> list[threading.Thread]:
        return [
            await asyncio.wait_for(run_in_thread(threading.current_thread, threads), HANG_SECONDS) for _ in range(300)
        ]

    monkeypatch.setattr(module, "IDLE_SECONDS", 0.00005)  # so that calls meet threads that are timing out
    used = asyncio.run(main())
    eventually(lambda: not any(thread.is_alive() for thread in used), what="the threads end")


def test_a_busy_thread_ends_after_its_call_once_closed(threads: ReusedThreads) -> None:
    def work() -> threading.Thread:
        threads.close()
        return threading.current_thread()

    thread = asyncio.run(run_in_thread(work, threads))
    thread.join(HANG_SECONDS)
    assert not thread.is_alive()


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_the_threads_keep_neither_a_forked_child_nor_the_process_alive() -> None:
    done = subprocess.run(
        [sys.executable, "-c", FORK_AND_EXIT], capture_output=True, text=True, timeout=HANG_SECONDS, check=True
    )
    assert done.stdout == "0\n"
