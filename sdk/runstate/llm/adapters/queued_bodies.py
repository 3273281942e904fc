"""The body of a response in a durable job. It comes from a queue, and reading it can interrupt the attempt."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

from runstate._operations.durable.calls import DurableCall, run_blocking
from runstate.llm.adapters.bodies import derive

Item = bytes | Callable[[], Awaitable[None]] | BaseException | None  # a chunk, a wait, or the end of the body


def queued_body(http: Any, call: DurableCall, items: Any) -> Any:
    """Return a stream of the library `http` that reads a queue of items."""
    if call.blocking:
        return derive(_SyncStream, http.SyncByteStream)(call, items)
    return derive(_AsyncStream, http.AsyncByteStream)(call, items)


class Items:
    """A queue that is already complete."""

    def __init__(self, items: list[Any]) -> None:
        self.get = iter(items).__next__


class _Stream:
    """A body that comes from a queue."""

    def __init__(self, call: DurableCall, items: Any) -> None:
        self._call, self._items = call, items

    async def _next(self) -> bytes | None:
        item: Item = await self._items.get() if isinstance(self._items, asyncio.Queue) else self._items.get()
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
