"""One-shot notifications that work across threads and event loops.

The SDK sets a signal when a lease is lost, a run ends or a worker is asked to stop. Work can poll it with `is_set()`,
block on `wait()` or register a callback.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import logging
from collections.abc import Callable, Coroutine, Generator, Iterable
from datetime import timedelta
from typing import Any

from runstate._core.runtime.native import new_latch
from runstate.config.units import Duration, parse_duration

logger = logging.getLogger("runstate")

Callback = Callable[[], object]
Removal = Callable[[], object]


class Signal:
    """A notification that is set once and stays set. It can be used from any thread or event loop.

    The SDK sets it, for example when a lease is lost or a run ends. A signal is truthy once it is set.
    """

    def is_set(self) -> bool:
        """Return whether the signal is set."""
        raise NotImplementedError

    @property
    def reason(self) -> BaseException | None:
        """The exception that explains why the signal was set, or None if it is not set."""
        raise NotImplementedError

    def add_callback(self, callback: Callback) -> Removal:
        """Call a function once when the signal is set, or immediately if it already is.

        Args:
            callback: A function without arguments. It runs in the thread that sets the signal, usually the SDK's
                background thread, so it must not block or call the cluster.

        Returns:
            A function that removes the callback.
        """
        raise NotImplementedError

    def wait(self, timeout: Duration | None = None) -> Any:
        """Wait until the signal is set: `if signal.wait(0.5)` in synchronous code, `await signal.wait()` in async code.

        Args:
            timeout: The maximum wait, in seconds or as a string such as `"2m"`. By default, there is no limit.

        Returns:
            Whether the signal is set. In a thread with a running event loop, as in a notebook, the wait starts only
                when the result is awaited or tested for truth, so do not discard it.
        """
        seconds = parse_duration(timeout, "timeout") if isinstance(timeout, (str, timedelta)) else timeout
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return wait_blocking(self, seconds)
        return _Wait(self, seconds)

    def __bool__(self) -> bool:
        return self.is_set()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {'set' if self.is_set() else 'not set'}>"


def wait_blocking(signal: Signal, timeout: float | None) -> bool:
    """Block until a signal is set, and return whether it is."""
    if signal.is_set():
        return True
    latch = new_latch()
    remove = signal.add_callback(latch.open)
    try:
        return latch.wait(timeout)
    finally:
        remove()


async def wait_async(signal: Signal, timeout: float | None) -> bool:
    """Async version of `wait_blocking`. Callers resume in the order in which their signals were set."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[None] = loop.create_future()

    def resolve() -> None:
        if not future.done():
            future.set_result(None)

    remove = signal.add_callback(lambda: call_in(loop, resolve))
    try:
        await asyncio.wait([future], timeout=timeout)
    finally:
        remove()
    return signal.is_set()


class _Wait(Coroutine[Any, Any, bool]):
    """The result of `Signal.wait` inside an event loop, where the caller can be async or synchronous code.

    It is a coroutine, so that it can also become a task. Testing its truth blocks instead, as synchronous code expects.
    """

    def __init__(self, signal: Signal, timeout: float | None) -> None:
        self._signal = signal
        self._timeout = timeout
        self._coroutine = wait_async(signal, timeout)
        self._outcome: bool | None = None

    def __bool__(self) -> bool:
        if self._outcome is None:
            if inspect.getcoroutinestate(self._coroutine) != inspect.CORO_CREATED:
                return self._signal.is_set()
            self._coroutine.close()
            self._outcome = wait_blocking(self._signal, self._timeout)
        return self._outcome

    def __await__(self) -> Generator[Any, None, bool]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()


class Flag(Signal):
    """A signal that its owner can set.

    It has no lock, because OS signal handlers set it too, and would deadlock on a lock held by the main thread that
    they interrupt. It relies on single list and dict operations being atomic.
    """

    def __init__(self) -> None:
        self._reasons: list[BaseException | None] = []  # racing setters each append; the first wins
        self._callbacks: dict[object, Callback] = {}

    def is_set(self) -> bool:
        return bool(self._reasons)

    @property
    def reason(self) -> BaseException | None:
        return self._reasons[0] if self._reasons else None

    def set(self, reason: BaseException | None = None) -> None:
        """Set the signal and run its callbacks. Later calls do nothing."""
        if self._reasons:
            return
        self._reasons.append(reason)
        for token in list(self._callbacks):
            try:
                self._call_back(token)
            except Exception:
                logger.exception("a signal callback raised an exception")

    def set_in_child(self, reason: BaseException) -> None:
        """Set the signal after a fork, without running the callbacks of the parent's threads and loops."""
        self._callbacks.clear()
        self.set(reason)

    def add_callback(self, callback: Callback) -> Removal:
        token = object()
        self._callbacks[token] = callback
        if self._reasons:  # checked after registering, so that a concurrent `set` cannot be missed
            self._call_back(token)
        return lambda: self._callbacks.pop(token, None)

    def _call_back(self, token: object) -> None:
        """Run a callback, unless it has already run or was removed."""
        callback = self._callbacks.pop(token, None)
        if callback is not None:
            callback()


class AnyOf(Signal):
    """A signal that is set as soon as any of its parts is set."""

    def __init__(self, parts: Iterable[Signal]) -> None:
        self._parts = tuple(parts)

    def is_set(self) -> bool:
        return any(part.is_set() for part in self._parts)

    @property
    def reason(self) -> BaseException | None:
        return next((part.reason for part in self._parts if part.is_set()), None)

    def add_callback(self, callback: Callback) -> Removal:
        calls = itertools.count()

        def once() -> None:
            if next(calls) == 0:
                callback()

        removals = [part.add_callback(once) for part in self._parts]

        def remove() -> None:
            for removal in removals:
                removal()

        return remove


def call_in(loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *args: Any) -> bool:
    """Schedule a callback on another thread's event loop. Return False if that loop is closed."""
    try:
        loop.call_soon_threadsafe(callback, *args)
    except RuntimeError:
        return False
    return True
