"""Batched wake-ups between threads."""

import asyncio
from contextvars import ContextVar, copy_context
from functools import partial

import pytest

from runstate._core.runtime.loop import DRAIN_MAX, Inbox, private_loop, run_sync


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


def test_other_work_runs_during_a_burst_of_callbacks() -> None:
    loop, ran = asyncio.new_event_loop(), list[int]()
    inbox = Inbox(loop)
    for number in range(DRAIN_MAX + 1):
        inbox.put(partial(ran.append, number))
    loop.call_soon(ran.append, -1)
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()
    assert ran == [*range(DRAIN_MAX), -1, DRAIN_MAX]


def test_a_posted_callback_runs_in_the_context_of_its_caller() -> None:
    trace, seen, private = ContextVar[str]("trace"), list[str](), private_loop()

    def post(name: str) -> None:
        trace.set(name)
        private.post(lambda: seen.append(trace.get()))

    async def post_both() -> None:  # on the private loop, so that they share a wake-up
        for name in ("first", "second"):
            copy_context().run(post, name)

    run_sync(post_both())
    run_sync(asyncio.sleep(0))
    assert seen == ["first", "second"]
