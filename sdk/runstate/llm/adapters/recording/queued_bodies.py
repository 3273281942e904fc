"""The body of a response in a durable job. It comes from a queue, and reading it can interrupt the attempt."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

from runstate._core.runtime import clock
from runstate.durable.engine.calls import DurableCall, run_blocking
from runstate.durable.engine.gate import UNREAD_SECONDS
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
        self._has_begun = False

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
        """Return the next chunk. Only the first needs the guard, because a live stream counts as running anyway."""
        try:
            item = await (self._get() if self._has_begun else self._call.guard(self._get()))
        except asyncio.CancelledError as error:
            if not self._has_begun:
                raise
            item = error
        self._has_begun = True
        return item if isinstance(item, bytes) else await self._call.guard(self._follow(item))

    async def _get(self) -> Item:
        self._read_at = math.inf
        item: Item = await self._items.get() if isinstance(self._items, asyncio.Queue) else self._items.get()
        self._read_at = clock.monotonic()
        self._call.routine.active_at = self._read_at
        return item

    async def _follow(self, item: Item) -> bytes | None:
        """Raise an error, or else pass the waits before the next chunk."""
        while callable(item):
            await item()
            item = await self._get()
        if isinstance(item, BaseException):
            raise item
        return item


class _SyncStream(_Stream):
    def __iter__(self) -> Iterator[bytes]:
        while (chunk := run_blocking(self._next())) is not None:
            yield chunk


class _AsyncStream(_Stream):
    async def __aiter__(self) -> AsyncIterator[bytes]:
        while (chunk := await self._next()) is not None:
            yield chunk

    async def aclose(self) -> None:
        self.close()
