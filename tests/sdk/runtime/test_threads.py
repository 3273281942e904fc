"""Threads for synchronous functions, and the batched wake-ups between threads."""

import asyncio
import threading
import weakref
from contextvars import ContextVar
from functools import partial

import pytest

from chaos.harness.waiting import eventually
from runstate._runtime import thread_pool
from runstate._runtime.threads import run_in_thread
from runstate._runtime.wakeups import Inbox

_variable = ContextVar("variable", default="unset")


def test_an_idle_thread_is_reused_without_its_context_and_then_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_pool, "IDLE_SECONDS", 1.0)

    def call() -> tuple[threading.Thread, str]:
        before = _variable.get()
        _variable.set("leaked")
        return threading.current_thread(), before

    async def main() -> list[tuple[threading.Thread, str]]:
        return [await run_in_thread(call) for _ in range(50)]

    used, seen = zip(*asyncio.run(main()), strict=True)
    assert set(seen) == {"unset"}
    assert len(set(used)) < 50
    eventually(lambda: not any(thread.is_alive() for thread in used), within_seconds=10, what="the threads have ended")


def test_no_call_is_lost_to_a_thread_that_is_ending(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thread_pool, "IDLE_SECONDS", 0.0002)

    async def main() -> list[int]:
        return [await asyncio.wait_for(run_in_thread(partial(int, number)), 30) for number in range(500)]

    assert asyncio.run(main()) == list(range(500))


def test_calls_that_block_each_get_a_thread() -> None:
    together = threading.Barrier(100)

    async def main() -> list[int]:
        return await asyncio.gather(*[run_in_thread(partial(together.wait, 30)) for _ in range(100)])

    for _ in range(2):  # with new threads, and with idle ones
        assert sorted(asyncio.run(main())) == list(range(100))


def test_a_call_fails_if_no_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(target: object, name: str) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(thread_pool, "_pool", thread_pool._Pool())
    with monkeypatch.context() as patch:
        patch.setattr(thread_pool, "start_thread", refuse)
        with pytest.raises(RuntimeError, match="can't start"):
            asyncio.run(run_in_thread(int))
    assert asyncio.run(run_in_thread(int)) == 0


def test_an_idle_thread_keeps_no_result() -> None:
    result = weakref.ref(asyncio.run(run_in_thread(threading.Event)))
    eventually(lambda: result() is None, within_seconds=3, what="the result is freed")


def test_callbacks_share_a_wakeup_and_survive_one_that_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    loop, ran, wakeups = asyncio.new_event_loop(), list[int](), list[object]()
    monkeypatch.setattr(loop, "call_soon_threadsafe", lambda drain: wakeups.append(loop.call_soon(drain)))
    inbox = Inbox(loop)
    for first in (0, 2):
        for callback in (partial(ran.append, first), partial(int, "no number"), partial(ran.append, first + 1)):
            inbox.put(callback)
        loop.run_until_complete(asyncio.sleep(0))
    loop.close()
    assert ran == [0, 1, 2, 3]
    assert len(wakeups) == 2
