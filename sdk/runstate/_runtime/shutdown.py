"""Stop a worker on SIGTERM, on Ctrl-C, or when the program sets an event."""

from __future__ import annotations

import asyncio
import signal as signals
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Protocol

from runstate.errors import StoppedError
from runstate.signals import Flag, Signal

POLL_SECONDS = 0.1  # polling interval for events that support no callback


class Event(Protocol):
    """A `Signal`, `threading.Event` or `asyncio.Event`."""

    def is_set(self) -> bool:
        """Return whether the event is set."""


@contextmanager
def handle_shutdown_signals() -> Iterator[Flag]:
    """Yield a flag that SIGTERM and Ctrl-C set during the block. A second Ctrl-C raises KeyboardInterrupt.

    Only the main thread receives signals. In other threads, they do not set the flag.
    """
    flag = Flag()
    if threading.current_thread() is not threading.main_thread():
        yield flag
        return

    def on_signal(number: int, _: object) -> None:
        if flag.is_set() and number == signals.SIGINT:
            raise KeyboardInterrupt
        flag.set(StoppedError("the worker was asked to stop"))

    before = {number: signals.signal(number, on_signal) for number in (signals.SIGTERM, signals.SIGINT)}
    try:
        yield flag
    finally:
        for number, handler in before.items():
            signals.signal(number, signals.SIG_DFL if handler is None else handler)


@asynccontextmanager
async def forward_event(event: Event | None, stop: Flag) -> AsyncIterator[None]:
    """Set `stop` when `event` is set during the block."""
    if isinstance(event, Signal):
        remove = event.add_callback(stop.set)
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
