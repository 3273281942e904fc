"""Call a user's synchronous function from async code, in a thread of its own.

A fixed pool would limit concurrency, and deadlock when running functions wait for one that is still queued. A call
therefore gets an idle thread if there is one, and otherwise a new one. Each call has its own context variables. The
threads are daemons, so that a function that never returns cannot block process exit.

Under gevent, a blocking call such as `serve` runs its event loop in another OS thread. The user's functions then run as
greenlets in the caller's thread, because gevent's sockets and other objects belong to the thread that created them.
"""

from __future__ import annotations

import asyncio
import functools
import os
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from typing import Any, TypeVar

from runstate._native import Latch, greenlet_starter, new_latch, start_thread, uses_gevent
from runstate.signals import call_in

T = TypeVar("T")

IDLE_SECONDS = 5.0  # how long a thread waits for another call before it ends


class GreenletCallerLoop(asyncio.SelectorEventLoop):
    """An event loop that runs on behalf of a greenlet. `start_greenlet` starts another in that greenlet's thread."""

    def __init__(self, start_greenlet: Callable[[Callable[[], object]], None]) -> None:
        super().__init__()
        self.start_greenlet = start_greenlet


class _Worker:
    """A thread that runs one function at a time, and ends when it has been idle for `IDLE_SECONDS`."""

    def __init__(self, target: Callable[[], None]) -> None:
        self._targets = [target]
        self._assigned = Latch()
        start_thread(self._serve, "runstate-work")

    def assign(self, target: Callable[[], None]) -> None:
        """Give the thread its next function. Only the caller that removed it from `_idle` may do so."""
        self._targets.append(target)
        self._assigned.open()

    def _serve(self) -> None:
        pid = os.getpid()
        while self._targets:
            self._targets.pop()()
            if os.getpid() != pid:  # the function forked, and nothing in the child will use this thread
                return
            self._assigned = Latch()
            _idle[self] = True
            if not self._assigned.wait(IDLE_SECONDS) and not _idle.pop(self, False):
                self._assigned.wait()  # a caller took this thread at the last moment


# Single dict operations are atomic. The latest thread is reused first, so that the others can end.
_idle: dict[_Worker, bool] = {}
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_idle.clear)


def _start(target: Callable[[], None]) -> None:
    try:
        worker, _ = _idle.popitem()
    except KeyError:
        _Worker(target)
    else:
        worker.assign(target)


async def run_in_thread(call: Callable[[], T]) -> T:
    """Run `call` in another thread and return its result.

    If the caller is cancelled, the thread continues and its outcome is discarded.
    """
    value, error = await start_in_thread(call)
    if error is not None:
        raise error
    return value  # type: ignore[no-any-return]


def start_in_thread(call: Callable[[], object]) -> asyncio.Future[tuple[Any, BaseException | None]]:
    """Run `call` in another thread, and return a future of its result and its exception."""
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
    else:
        _start(run)
    return outcome


def wait_until_done(future: Future[Any]) -> None:
    """Wait for a future that another OS thread completes. Under gevent, other greenlets run in the meantime."""
    if uses_gevent():
        done = new_latch()
        future.add_done_callback(lambda _: done.open())
        done.wait()
    else:
        future.exception()


def bind_to_caller(callback: T) -> T:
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
