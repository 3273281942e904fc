"""Cache values that rarely change, with one fetch per key however many callers need it at once.

Cancelling one caller does not cancel the fetch for the others. Failures are not cached.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import Any


class SingleFlightCache:
    """A cache that merges concurrent fetches of the same key. Use it only on the private loop."""

    def __init__(self) -> None:
        self._values: dict[Hashable, Any] = {}
        self._in_flight: dict[Hashable, asyncio.Task[Any]] = {}

    async def get[T](self, key: Hashable, fetch: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the value for `key`, calling `fetch` if it is neither cached nor in flight."""
        value: T
        if key in self._values:
            value = self._values[key]
            return value
        loop, in_flight = asyncio.get_running_loop(), self._in_flight.get(key)
        if in_flight is None or in_flight.get_loop() is not loop:  # a task inherited through fork never completes
            in_flight = self._in_flight[key] = loop.create_task(fetch())
            in_flight.add_done_callback(lambda task: self._on_done(key, task))
        value = await asyncio.shield(in_flight)
        return value

    def peek(self, key: Hashable) -> Any:
        """Return the cached value for `key`, or None. This never fetches."""
        return self._values.get(key)

    def discard(self, is_stale: Callable[[Any], bool]) -> None:
        """Remove the values that `is_stale` selects, so that they are fetched again."""
        self._values = {key: value for key, value in self._values.items() if not is_stale(value)}

    def _on_done(self, key: Hashable, task: asyncio.Task[Any]) -> None:
        if self._in_flight.get(key) is task:
            del self._in_flight[key]
        if not task.cancelled() and task.exception() is None:
            self._values[key] = task.result()
