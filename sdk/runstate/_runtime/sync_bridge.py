"""Coroutines of users' own code, run from blocking code: handlers of jobs, and functions that judge results.

They run in a loop of the calling thread. Where one runs there already, as in a notebook, they get a thread of their
own. Unlike `asyncio.run` this leaves alone which loop a thread calls its own.

Functions that look plain and give something to await, such as a lambda around a coroutine function.

When one returns, its work has not begun. Blocking code that calls it for the sake of its work sees to that here.
"""

from __future__ import annotations

import asyncio
import inspect
import signal as signals
import threading
from collections.abc import Awaitable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from runstate.signals import call_in

T = TypeVar("T")


def in_a_loop() -> bool:
    """Whether an event loop runs in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def run_coroutine(call: Coroutine[Any, Any, T]) -> T:
    """What it returns or raises. Ctrl-C cancels it, and is raised when it has ended."""
    loop = asyncio.new_event_loop()
    task = loop.create_task(call)
    if not in_a_loop():
        return _run(loop, task)
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(_run(loop, task))
        except BaseException as error:
            outcome.set_exception(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        return outcome.result()
    except BaseException:
        if not outcome.done():
            call_in(loop, task.cancel)
            thread.join()
        raise


def _run(loop: asyncio.AbstractEventLoop, task: asyncio.Task[T]) -> T:
    try:
        with _interruptible(loop, task):
            return loop.run_until_complete(task)
    except BaseException:
        if not task.done():
            task.cancel()
            with suppress(asyncio.CancelledError):
                loop.run_until_complete(task)
        raise
    finally:
        _close(loop)


@contextmanager
def _interruptible(loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any]) -> Iterator[None]:
    """In the block Ctrl-C cancels the task, and is raised at the end.

    Raised at once it would break off whatever the loop does just then, also what hands back a job. A second one is.
    """
    before = signals.getsignal(signals.SIGINT)
    if not callable(before) or threading.current_thread() is not threading.main_thread():
        yield
        return
    interrupts: list[KeyboardInterrupt] = []

    def heed(number: int, frame: Any) -> None:
        try:
            before(number, frame)
        except KeyboardInterrupt as interrupt:
            if interrupts:
                raise
            interrupts.append(interrupt)
            call_in(loop, task.cancel)

    signals.signal(signals.SIGINT, heed)
    try:
        yield
    finally:
        signals.signal(signals.SIGINT, before)
        if interrupts:
            raise interrupts[0]


def _close(loop: asyncio.AbstractEventLoop) -> None:
    """As `asyncio.run` does it."""
    try:
        others = asyncio.all_tasks(loop)
        for task in others:
            task.cancel()
        if others:
            loop.run_until_complete(asyncio.wait(others))
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.run_until_complete(loop.shutdown_default_executor())
    finally:
        loop.close()


def resolve_awaitable(value: Any, loop: asyncio.AbstractEventLoop | None = None) -> Any:
    """What a function gave; if that is to be awaited, what comes of it.

    loop: of another thread, which awaits it; by default one of its own, as with `blocking`.
    """
    if not inspect.isawaitable(value):
        return value
    call = _as_coroutine(value)
    return run_coroutine(call) if loop is None else asyncio.run_coroutine_threadsafe(call, loop).result()


async def _as_coroutine(value: Awaitable[T]) -> T:
    return await value
