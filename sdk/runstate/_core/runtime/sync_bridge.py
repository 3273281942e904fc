"""Run a user's coroutines, such as job handlers and result checks, from synchronous code.

A coroutine runs in a new event loop in the calling thread. If that thread already runs a loop, as in a notebook, the
coroutine gets its own thread. It also does under gevent, where every greenlet of the calling thread would see the loop.
Unlike `asyncio.run`, this does not change the thread's current event loop.

A function can look synchronous and still return an awaitable, as a lambda around a coroutine function does. Its work
has not started when it returns, so synchronous callers pass the value to `resolve_awaitable`.
"""

from __future__ import annotations

import asyncio
import inspect
import signal as signals
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import Any

from runstate._core.runtime import clock
from runstate._core.runtime.frames import frame_leases
from runstate._core.runtime.native import greenlet_starter, start_thread, uses_gevent
from runstate._core.runtime.shutdown import raised_by_signal
from runstate._core.runtime.signals import Flag, call_in
from runstate._core.runtime.threads import GreenletCallerLoop, wait_until_done


def in_a_loop() -> bool:
    """Return whether an event loop is running in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def run_coroutine[T](call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion and return its result. Ctrl-C cancels it, and is raised once it has ended."""
    if uses_gevent():
        return _run_elsewhere(call, partial(GreenletCallerLoop, greenlet_starter()))
    if in_a_loop():
        return _run_elsewhere(call, asyncio.new_event_loop)
    loop = asyncio.new_event_loop()
    return _run(loop, loop.create_task(call))


def _run_elsewhere[T](call: Coroutine[Any, Any, T], new_loop: Callable[[], asyncio.AbstractEventLoop]) -> T:
    """Run a coroutine in a new thread, and wait for it. If the wait is interrupted, cancel it and wait again."""
    outcome: Future[T] = Future()
    context, interrupted, caller = copy_context(), Flag(), frame_leases.current_caller(blocking=True)

    def run() -> None:
        try:
            loop = new_loop()
            task = context.run(loop.create_task, call)
            task.add_done_callback(caller)  # shows deadlock detection who waits
            interrupted.add_callback(lambda: call_in(loop, task.cancel))
            outcome.set_result(_run(loop, task))
        except BaseException as error:
            outcome.set_exception(error)

    start_thread(run, "runstate-loop")
    try:
        wait_until_done(outcome)
    except BaseException:
        interrupted.set()
        wait_until_done(outcome)
        raise
    return outcome.result()


def _run[T](loop: asyncio.AbstractEventLoop, task: asyncio.Task[T]) -> T:
    if isinstance(loop, asyncio.BaseEventLoop):  # others, such as uvloop's, do not read the `time` module
        loop.time = clock.monotonic  # type: ignore[method-assign]
    try:
        with _interruptible(loop, task):
            while not task.done():
                try:
                    loop.run_until_complete(task)
                except (SystemExit, KeyboardInterrupt) as error:  # these leave the loop from any of its tasks
                    if raised_by_signal(error):
                        raise
            return task.result()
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
    """Make Ctrl-C cancel the task, and defer the KeyboardInterrupt to the end of the block.

    Raising immediately could abort any step of the loop, including the release of a job. A second Ctrl-C is raised
    immediately.
    """
    before = signals.getsignal(signals.SIGINT)
    if not callable(before) or uses_gevent() or threading.current_thread() is not threading.main_thread():
        yield
        return
    interrupts: list[KeyboardInterrupt] = []

    def on_signal(number: int, frame: Any) -> None:
        try:
            before(number, frame)
        except KeyboardInterrupt as interrupt:
            if interrupts:
                raise
            interrupts.append(interrupt)
            call_in(loop, task.cancel)

    signals.signal(signals.SIGINT, on_signal)
    try:
        yield
    finally:
        signals.signal(signals.SIGINT, before)
        if interrupts:
            raise interrupts[0]


def _close(loop: asyncio.AbstractEventLoop) -> None:
    """Cancel the remaining tasks and close the loop, as `asyncio.run` does."""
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
    """Return `value`, or its result if it is awaitable.

    It is awaited on `loop`, which must run in another thread, or by default with `run_coroutine`.
    """
    if not inspect.isawaitable(value):
        return value
    call = _as_coroutine(value)
    if loop is None:
        return run_coroutine(call)
    outcome = asyncio.run_coroutine_threadsafe(call, loop)
    outcome.add_done_callback(frame_leases.current_caller(blocking=True))
    wait_until_done(outcome)
    return outcome.result()


async def _as_coroutine[T](value: Awaitable[T]) -> T:
    return await value
