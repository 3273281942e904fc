"""The body of a response in a durable job. It comes from a queue, and reading it can interrupt the attempt."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

from runstate._operations.durable.engine.calls import DurableCall, run_blocking
from runstate._operations.durable.engine.gate import UNREAD_SECONDS
from runstate._runtime import clock
from runstate.llm.adapters.bodies import derive

Item = bytes | Callable[[], Awaitable[None]] | BaseException | None  # a chunk, a wait, or the end of the body
OnClose = Callable[[], None]


def queued_body(http: Any, call: DurableCall, items: Any, on_close: OnClose | None = None) -> Any:
    """Return a stream of the library `http` that reads a queue of items."""
    if call.blocking:
        return derive(_SyncStream, http.SyncByteStream)(call, items, on_close)
    return derive(_AsyncStream, http.AsyncByteStream)(call, items, on_close)


class Items:
    """A queue that is already complete."""

    def __init__(self, items: list[Any]) -> None:
        self.get = iter(items).__next__


class _Stream:
    """A body that comes from a queue."""

    def __init__(self, call: DurableCall, items: Any, on_close: OnClose | None) -> None:
        self._call = call
        self._items = items
        self._on_close = on_close
        self._read_at = clock.monotonic()

    def is_unread(self) -> bool:
        """Return whether its caller has left items in the queue for a while, without closing it."""
        is_stale = clock.monotonic() >= self._read_at + UNREAD_SECONDS
        return is_stale and self._on_close is not None and not self._items.empty()

    def close(self) -> None:
        on_close = self._on_close
        self._on_close = None
        if on_close is not None:
            on_close()

    async def _next(self) -> bytes | None:
        self._read_at = math.inf
        item: Item = await self._items.get() if isinstance(self._items, asyncio.Queue) else self._items.get()
        self._read_at = clock.monotonic()
        if isinstance(item, BaseException):
            raise item
        if callable(item):
            await item()
            return await self._next()
        return item


class _SyncStream(_Stream):
    def __iter__(self) -> Iterator[bytes]:
        while (chunk := run_blocking(self._call.guard(self._next()))) is not None:
            yield chunk


class _AsyncStream(_Stream):
    async def __aiter__(self) -> AsyncIterator[bytes]:
        while (chunk := await self._call.guard(self._next())) is not None:
            yield chunk

    async def aclose(self) -> None:
        self.close()
