"""Call a user's synchronous function from async code, in a thread of its own.

A fixed pool would limit concurrency, and deadlock when running functions wait for one that is still queued. Any pool
would pass thread-local state, such as a database session, from one function to the next, so `ReusedThreads` is an
option. The threads are daemons, so that a function that never returns cannot block process exit.

Under gevent, a blocking call such as `serve` runs its event loop in another OS thread. The user's functions then run as
greenlets in the caller's thread, because gevent's sockets and other objects belong to the thread that created them.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
from _queue import Empty, SimpleQueue  # gevent replaces `queue.SimpleQueue`
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context, copy_context
from typing import Any

from runstate._core.runtime.native import Lock, greenlet_starter, new_latch, start_thread, uses_gevent
from runstate._core.runtime.signals import call_in

IDLE_SECONDS = 10.0  # after which a reused thread ends


class GreenletCallerLoop(asyncio.SelectorEventLoop):
    """An event loop that runs on behalf of a greenlet. `start_greenlet` starts another in that greenlet's thread."""

    def __init__(self, start_greenlet: Callable[[Callable[[], object]], None]) -> None:
        super().__init__()
        self.start_greenlet = start_greenlet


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


def is_async(function: Callable[..., Any]) -> bool:
    """Return whether `function` is a coroutine function, or an object with an async `__call__`."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(getattr(function, "__call__", None))  # noqa: B004


async def invoke(function: Callable[..., Any], *arguments: Any, threads: ReusedThreads | None = None) -> Any:
    """Call a sync or async function from async code. A sync function runs in a thread, so it cannot block the loop."""
    if is_async(function):
        return await function(*arguments)
    result = await run_in_thread(functools.partial(function, *arguments), threads)
    return await result if inspect.isawaitable(result) else result
