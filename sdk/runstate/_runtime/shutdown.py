"""How a worker is told to end: by the process, or by an event of the program."""

from __future__ import annotations

import asyncio
import signal as signals
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Protocol

from runstate.errors import StoppedError
from runstate.signals import Flag, Signal

POLL_SECONDS = 0.1  # at an event that cannot be waited for from here


class Event(Protocol):
    """A `Signal`, a `threading.Event`, an `asyncio.Event`."""

    def is_set(self) -> bool:
        """Whether it has been set."""


@contextmanager
def handle_shutdown_signals() -> Iterator[Flag]:
    """SIGTERM and Ctrl-C set it, in the block; a second Ctrl-C is raised. Only in the main thread: others get none."""
    asked = Flag()
    if threading.current_thread() is not threading.main_thread():
        yield asked
        return

    def heed(number: int, _: object) -> None:
        if asked.is_set() and number == signals.SIGINT:
            raise KeyboardInterrupt
        asked.set(StoppedError("the worker was asked to end"))

    before = {number: signals.signal(number, heed) for number in (signals.SIGTERM, signals.SIGINT)}
    try:
        yield asked
    finally:
        for number, handler in before.items():
            signals.signal(number, signals.SIG_DFL if handler is None else handler)


@asynccontextmanager
async def forward_event(event: Event | None, stop: Flag) -> AsyncIterator[None]:
    """In the block, `stop` is set as soon as the event is."""
    if isinstance(event, Signal):
        remove = event.add_callback(stop.set)
        try:
            yield
        finally:
            remove()
    elif event is None:
        yield
    else:
        looking = asyncio.ensure_future(_poll(event, stop))
        try:
            yield
        finally:
            looking.cancel()


async def _poll(event: Event, stop: Flag) -> None:
    while not event.is_set():
        await asyncio.sleep(POLL_SECONDS)
    stop.set()
