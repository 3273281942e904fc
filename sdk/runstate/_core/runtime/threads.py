"""Call a user's synchronous function from async code, and a user's coroutine from synchronous code.

A synchronous function runs in a thread of its own. A fixed pool would limit concurrency, and deadlock when running
functions wait for one that is still queued. Any pool would pass thread-local state, such as a database session, from
one function to the next, so `ReusedThreads` is an option. The threads are daemons, so that a function that never
returns cannot block process exit.

A coroutine runs in a new event loop in the calling thread. If that thread already runs a loop, as in a notebook, the
coroutine gets its own thread. Unlike `asyncio.run`, this does not change the thread's current event loop.

Under gevent, a coroutine always gets its own OS thread, because every greenlet of the calling thread would see the
loop. The user's functions then run as greenlets in the caller's thread, because gevent's sockets and other objects
belong to the thread that created them.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import signal as signals
import threading
from _queue import Empty, SimpleQueue  # gevent replaces `queue.SimpleQueue`
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Any

from runstate._core.runtime import clock, frame_leases
from runstate._core.runtime.native import Lock, greenlet_starter, new_latch, start_thread, uses_gevent
from runstate._core.runtime.shutdown import raised_by_signal
from runstate._core.runtime.signals import Flag, call_in

IDLE_SECONDS = 10.0  # after which a reused thread ends


async def invoke(function: Callable[..., Any], *arguments: Any, threads: ReusedThreads | None = None) -> Any:
    """Call a sync or async function from async code. A sync function runs in a thread, so it cannot block the loop."""
    if is_async(function):
        return await function(*arguments)
    result = await run_in_thread(functools.partial(function, *arguments), threads)
    return await result if inspect.isawaitable(result) else result


def is_async(function: Callable[..., Any]) -> bool:
    """Return whether `function` is a coroutine function, or an object with an async `__call__`."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(getattr(function, "__call__", None))  # noqa: B004


async def run_in_thread[T](call: Callable[[], T], threads: ReusedThreads | None = None) -> T:
    """Run `call` in a new thread, or in one of `threads`, and return its result.

    If the caller is cancelled, the thread continues and its outcome is discarded.
    """
    value, error = await start_in_thread(call, threads)
    if error is not None:
        raise error
    return value  # type: ignore[no-any-return]


def start_in_thread(
    call: Callable[[], object], threads: ReusedThreads | None = None
) -> asyncio.Future[tuple[Any, BaseException | None]]:
    """Run `call` in a new thread, or in one of `threads`, and return a future of its result and its exception."""
    loop, context = asyncio.get_running_loop(), copy_context()
    outcome: asyncio.Future[tuple[Any, BaseException | None]] = loop.create_future()

    def settle(value: Any, error: BaseException | None) -> None:
        if not outcome.done():
            outcome.set_result((value, error))

    def run() -> None:
        try:
            value = context.run(call)
        except BaseException as error:
            call_in(loop, settle, None, error)
        else:
            call_in(loop, settle, value, None)

    if isinstance(loop, GreenletCallerLoop):
        loop.start_greenlet(run)
    elif threads is not None:
        threads.start(run)
    else:
        start_thread(run, "runstate-work")
    return outcome


class ReusedThreads:
    """Threads that run one function after another. There is no limit, so a function never waits for a thread.

    `ThreadPoolExecutor` does not serve: it keeps idle threads forever, and process exit waits for its busy ones.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._idle: list[SimpleQueue[Callable[[], None] | None]] = []  # the inbox of each idle thread
        self._closed = False

    def start(self, target: Callable[[], None]) -> None:
        """Run `target` in a new thread, or in the one that became idle last, so that surplus threads time out."""
        with self._lock:
            inbox = self._idle.pop() if self._idle else None
        if inbox is None:
            inbox = SimpleQueue()
            # From Python 3.14, a thread can inherit the context of its creator, and would keep that job alive.
            Context().run(start_thread, functools.partial(self._serve, inbox), "runstate-work")
        inbox.put(target)

    def close(self) -> None:
        """End the idle threads now, and the others when their functions return."""
        with self._lock:
            self._closed = True
            while self._idle:
                self._idle.pop().put(None)

    def _serve(self, inbox: SimpleQueue[Callable[[], None] | None]) -> None:
        process, target = os.getpid(), inbox.get()
        while target is not None:
            target()
            del target  # it refers to the function's arguments
            target = self._wait_for_next(inbox) if os.getpid() == process else None  # a forked child gets no more

    def _wait_for_next(self, inbox: SimpleQueue[Callable[[], None] | None]) -> Callable[[], None] | None:
        with self._lock:
            if self._closed:
                return None
            self._idle.append(inbox)
        try:
            return inbox.get(timeout=IDLE_SECONDS)
        except Empty:
            with self._lock:
                if inbox in self._idle:
                    self._idle.remove(inbox)
                    return None
            return inbox.get()  # `start` or `close` has just taken this thread


# ---------------------------------------------------------------------- coroutines, from synchronous code


def resolve_awaitable(value: Any, loop: asyncio.AbstractEventLoop | None = None) -> Any:
    """Return `value`, or its result if it is awaitable.

    A function can look synchronous and still return an awaitable, as a lambda around a coroutine function does.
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


def run_coroutine[T](call: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion and return its result. Ctrl-C cancels it, and is raised once it has ended."""
    if uses_gevent():
        return _run_elsewhere(call, partial(GreenletCallerLoop, greenlet_starter()))
    if in_a_loop():
        return _run_elsewhere(call, asyncio.new_event_loop)
    loop = asyncio.new_event_loop()
    return _run(loop, loop.create_task(call))


def in_a_loop() -> bool:
    """Return whether an event loop is running in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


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


# ---------------------------------------------------------------------- gevent


class GreenletCallerLoop(asyncio.SelectorEventLoop):
    """An event loop that runs on behalf of a greenlet. `start_greenlet` starts another in that greenlet's thread."""

    def __init__(self, start_greenlet: Callable[[Callable[[], object]], None]) -> None:
        super().__init__()
        self.start_greenlet = start_greenlet


def wait_until_done(future: Future[Any]) -> None:
    """Wait for a future that another OS thread completes. Under gevent, other greenlets run in the meantime."""
    if uses_gevent():
        done = new_latch()
        future.add_done_callback(lambda _: done.open())
        done.wait()
    else:
        future.exception()


def bind_to_caller[T](callback: T) -> T:
    """Make a callback run in this thread even if `run_coroutine` calls it from another, as it does under gevent.

    Without gevent, or if `callback` is not callable, return it unchanged.
    """
    if not callable(callback) or not uses_gevent():
        return callback
    start_greenlet = greenlet_starter()

    @functools.wraps(callback)
    def bound(*arguments: Any) -> Any:
        outcome, context = Future[Any](), copy_context()

        def call() -> None:
            try:
                outcome.set_result(context.run(callback, *arguments))
            except BaseException as error:
                outcome.set_exception(error)

        start_greenlet(call)
        wait_until_done(outcome)
        return outcome.result()

    return bound  # type: ignore[return-value]
