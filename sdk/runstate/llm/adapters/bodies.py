"""Response bodies that pass through a reader, and settle their call however they end."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from functools import cache
from typing import Any

from runstate._core.runtime import clock
from runstate.llm.accounts.accounting import Ticket
from runstate.llm.adapters.background import Retrieval, alabel, label
from runstate.llm.readers import BodyReader
from runstate.llm.usage import UNKNOWN


@cache
def derive(mixin: type, base: type) -> Any:
    """Return a subclass of `mixin` that the HTTP library accepts as a `base`."""
    return type(mixin.__name__, (mixin, base), {"__module__": mixin.__module__})


def with_body(http: Any, request: Any, response: Any, body: Any) -> Any:
    """Return a copy of the response with a body that is already decompressed."""
    response.request = request  # for the errors that reading it can raise
    headers = without(response.headers, b"content-encoding", b"content-length")
    return http.Response(response.status_code, headers=headers, stream=body, extensions=response.extensions)


def without(headers: Any, *names: bytes) -> list[tuple[bytes, bytes]]:
    """Return the raw headers except those with these names, which are in lower case."""
    return [(name, value) for name, value in headers.raw if name.lower() not in names]


class _Body:
    def __init__(self, response: Any, reader: BodyReader, ticket: Ticket | Retrieval) -> None:
        self._response = response
        self._reader = reader
        self._ticket = ticket
        self._to_label = ticket if isinstance(ticket, Ticket) and ticket.background else None
        ticket.partial = reader.partial
        ticket.idle_since = clock.monotonic()
        weakref.finalize(self, ticket.abandon)

    def _feed(self, chunk: bytes | None) -> bytes:
        """Return the bytes to pass on for a chunk, or for the end of the body."""
        passed = self._reader.finish() if chunk is None else self._reader.feed(chunk)
        self._ticket.outcome = self._reader.outcome
        return passed

    def _needs_label(self) -> Ticket | None:
        """Return the ticket of a background response once, as soon as its ID is known and before the caller has it."""
        if self._to_label is None or not self._reader.response_id or self._reader.outcome is not UNKNOWN:
            return None
        ticket = self._to_label
        self._to_label = None
        return ticket


class SyncBody(_Body):
    """Reads from the provider when the caller reads."""

    def _read(self, chunk: bytes | None) -> bytes:
        passed = self._feed(chunk)
        if ticket := self._needs_label():
            label(ticket, self._reader.response_id)
        if chunk is None or self._reader.done:
            self._ticket.end_response(self._reader.outcome)
        return passed

    def __iter__(self) -> Iterator[bytes]:
        ticket = self._ticket
        ticket.idle_since = None
        try:
            for chunk in self._response.iter_bytes():
                passed = self._read(chunk)
                if self._reader.done:
                    ticket.settle()
                if passed:
                    ticket.idle_since = clock.monotonic()
                    yield passed
                    ticket.idle_since = None
            passed = self._read(None)
            ticket.settle()
            yield passed
        except Exception:
            ticket.settle()
            raise

    def close(self) -> None:
        """Close the connection, and charge what is known."""
        try:
            self._response.close()
        finally:
            self._ticket.settle()


class AsyncBody(_Body):
    """Reads ahead of the caller, in a task.

    `break` does not close an async stream until the next garbage collection, which a process that waits for the
    stream's own slot may never run. The provider finishes such a call, so the task finds its usage and ends its hold.

    Attributes:
        offer: Gets each chunk that no earlier one is queued before, and returns whether it has taken that chunk. A
            caller that only passes chunks on thus saves a task switch for each.
    """

    def __init__(self, response: Any, reader: BodyReader, ticket: Ticket | Retrieval) -> None:
        super().__init__(response, reader, ticket)
        ticket.reading_loop = asyncio.get_running_loop()
        self._chunks: asyncio.Queue[bytes | Exception | None] = asyncio.Queue()
        self.offer: Callable[[bytes], bool] = lambda chunk: False
        self._closing = False
        self._task = asyncio.create_task(self._read_ahead())
        self._task.add_done_callback(self._on_done)

    async def _read(self, chunk: bytes | None) -> bytes:
        passed = self._feed(chunk)
        if ticket := self._needs_label():
            await alabel(ticket, self._reader.response_id)
        if chunk is None or self._reader.done:
            self._ticket.end_response(self._reader.outcome)
        return passed

    async def _read_ahead(self) -> None:
        ticket = self._ticket
        last: bytes | Exception
        try:
            async for chunk in self._response.aiter_bytes():
                ticket.idle_since = clock.monotonic()
                passed = await self._read(chunk)
                if self._reader.done:
                    await ticket.asettle()
                is_taken = bool(passed) and self._chunks.empty() and self.offer(passed)
                if passed and not is_taken:
                    self._chunks.put_nowait(passed)
            last = await self._read(None)
        except Exception as error:
            last = error
        await ticket.asettle()
        self._chunks.put_nowait(last)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            if not self._closing:
                self._ticket.abandon()
            self._chunks.put_nowait(RuntimeError("the response was closed before its end"))
        self._chunks.put_nowait(None)

    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            while (item := await self._chunks.get()) is not None:
                if isinstance(item, Exception):
                    raise item
                yield item
        except asyncio.CancelledError:
            self._task.cancel()
            raise

    async def aclose(self) -> None:
        """Close the connection, and charge what is known."""
        self._closing = True
        try:
            if self._task.cancel():
                await asyncio.wait([self._task])
        finally:
            try:
                await self._response.aclose()
            finally:
                await self._ticket.asettle()
