"""Pass callbacks between threads in batches. Waking an event loop costs two system calls and a thread switch."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable

from runstate._core.runtime.signals import call_in

Callback = Callable[[], object]

DRAIN_MAX = 512  # callbacks per iteration of the loop, so that renewals run during a burst of calls

logger = logging.getLogger("runstate")


class Inbox:
    """Runs callbacks from any thread on one loop, in order. Those that arrive before it wakes share the wake-up.

    It has no lock, and Ctrl-C at any point of `put` can only cause a superfluous wake-up.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._callbacks: deque[Callback] = deque()
        self._round = 0  # the next call of `_drain`
        self._requested_round = -1

    def put(self, callback: Callback) -> None:
        """Schedule a callback. Raises RuntimeError if the loop is closed."""
        self._callbacks.append(callback)
        next_round = self._round
        if self._requested_round != next_round or self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._drain)
            self._requested_round = next_round

    def _drain(self) -> None:
        self._round += 1
        _run_all([self._callbacks.popleft() for _ in range(min(len(self._callbacks), DRAIN_MAX))])
        if self._callbacks and self._requested_round != self._round:
            self._requested_round = self._round
            self._loop.call_soon(self._drain)


class Outbox:
    """Wakes each other loop once for all callbacks from one iteration of this loop. Use it only on this loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._pending: dict[asyncio.AbstractEventLoop, list[tuple[Callback, Callback]]] = {}

    def put(self, target: asyncio.AbstractEventLoop, callback: Callback, if_closed: Callback) -> None:
        """Schedule `callback` on `target`. If that loop is closed, call `if_closed` on this one instead."""
        if not self._pending:
            self._loop.call_soon(self._flush)
        self._pending.setdefault(target, []).append((callback, if_closed))

    def _flush(self) -> None:
        pending, self._pending = self._pending, {}
        for target, entries in pending.items():
            if not call_in(target, _run_all, [callback for callback, _ in entries]):
                _run_all(if_closed for _, if_closed in entries)


def _run_all(callbacks: Iterable[Callback]) -> None:
    for callback in callbacks:
        try:
            callback()
        except Exception:
            logger.exception("a callback of the client raised an exception")
