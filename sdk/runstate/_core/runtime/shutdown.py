"""Stop a worker on SIGTERM, on Ctrl-C, or when the program sets an event."""

from __future__ import annotations

import asyncio
import os
import signal as signals
import threading
import traceback
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Protocol

from runstate._core.runtime.signals import Flag, Signal
from runstate.errors import StoppedError

POLL_SECONDS = 0.1  # polling interval for events that support no callback
STOP_SIGNALS = (signals.SIGTERM, signals.SIGINT)

_workers: set[Flag] = set()  # the flags that those signals set
_replaced: dict[int, Any] = {}  # the program's own handlers
_forking = threading.local()


class Event(Protocol):
    """A `Signal`, `threading.Event` or `asyncio.Event`."""

    def is_set(self) -> bool:
        """Return whether the event is set."""


@contextmanager
def handle_shutdown_signals(stop: Flag, *, replace: bool) -> Iterator[None]:
    """Set `stop` on SIGTERM during the block, unless the program handles that signal. Needs the main thread.

    With `replace`, take over both SIGTERM and Ctrl-C in any case. A second Ctrl-C raises KeyboardInterrupt.
    """
    is_free = signals.getsignal(signals.SIGTERM) in (signals.SIG_DFL, _on_signal)
    if threading.current_thread() is not threading.main_thread() or not (replace or is_free):
        yield
        return
    _workers.add(stop)
    for number in STOP_SIGNALS if replace else [signals.SIGTERM]:
        _replaced.setdefault(number, signals.signal(number, _on_signal) or signals.SIG_DFL)
    try:
        yield
    finally:
        _workers.discard(stop)
        while _replaced and not _workers:
            replaced, handler = _replaced.popitem()
            if signals.getsignal(replaced) is _on_signal:  # or else the program has installed another since
                signals.signal(replaced, handler)


def _on_signal(number: int, _: object) -> None:
    if not _workers:  # the program has reinstalled this handler after the last worker ended
        signals.signal(number, signals.SIG_DFL)
        signals.raise_signal(number)
    if number == signals.SIGINT and any(_workers):
        raise KeyboardInterrupt
    for stop in _workers:
        stop.set(StoppedError(f"it received {signals.Signals(number).name}"))


def _before_fork() -> None:
    """Block the signals, because Python discards those that reach a child before its handlers can be restored."""
    _forking.mask = signals.pthread_sigmask(signals.SIG_BLOCK, list(_replaced))


def _after_fork() -> None:
    signals.pthread_sigmask(signals.SIG_SETMASK, _forking.mask)


def _restore_in_child() -> None:
    """Give a forked child the program's own handlers. `multiprocessing` ends its children with SIGTERM."""
    _workers.clear()
    while _replaced:
        signals.signal(*_replaced.popitem())
    _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_restore_in_child)


def raised_by_signal(error: BaseException) -> bool:
    """Return whether the exception comes from the handler of SIGTERM or Ctrl-C, not from the code it interrupted."""
    functions = (getattr(handler, "func", handler) for handler in map(signals.getsignal, STOP_SIGNALS))  # of a partial
    terminate, interrupt = (getattr(function, "__code__", None) for function in functions)
    if isinstance(error, KeyboardInterrupt) and interrupt is None:  # Python's own handler leaves no frame
        return threading.current_thread() is threading.main_thread()
    return any(frame.f_code in (terminate, interrupt) for frame, _ in traceback.walk_tb(error.__traceback__))


@asynccontextmanager
async def forward_event(event: Event | None, stop: Flag) -> AsyncIterator[None]:
    """Set `stop` when `event` is set during the block."""
    if isinstance(event, Signal):
        remove = event.add_callback(lambda: stop.set(event.reason))
        try:
            yield
        finally:
            remove()
    elif event is None:
        yield
    else:
        polling = asyncio.ensure_future(_poll(event, stop))
        try:
            yield
        finally:
            polling.cancel()


async def _poll(event: Event, stop: Flag) -> None:
    while not event.is_set():
        await asyncio.sleep(POLL_SECONDS)
    stop.set()
