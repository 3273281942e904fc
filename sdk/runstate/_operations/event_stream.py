"""Events as they come, each once and in order, whatever happens to the node that is asked.

A stream knows how far its reader has read, and asks for what came after that: a node that dies, or a cluster that is
away for a while, costs no event. A call for the next one that is cancelled takes nothing with it.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from typing import Any, Generic, TypedDict, TypeVar, cast

from runstate._operations.long_poll import retry_transient
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.shutdown import Event, forward_event
from runstate._session.session import Space
from runstate.signals import Flag

E = TypeVar("E")
T = TypeVar("T")

WAIT_SECONDS = 25  # for which the server holds a question while nothing happens
WAIT_SECONDS_MAX = 30


class Aggregate(TypedDict):
    """The thing that an event is about, such as a claim and its key."""

    type: str
    id: str


class WatchedEvent(TypedDict):
    """createdAt: RFC 3339. payload: by type. cursor: to go on behind this event."""

    eventId: str
    type: str
    aggregate: Aggregate
    scopeId: str | None
    createdAt: str
    payload: dict[str, Any]
    cursor: str


Page = Mapping[str, Any]
# Of the position, None for the present: the next page, None when there will be none. For the private loop.
FetchPage = Callable[["str | None"], Coroutine[Any, Any, "Page | None"]]


async def next_page(
    space: Space, query: Mapping[str, Any], cursor: str | None, wait_seconds: int, stop: Event | None
) -> Page | None:
    """The next events that match, waiting for some; None when told to stop. From the present on it only says where.

    Asks on while no node answers, except for where to begin. Raises CursorExpiredError when the next events are kept
    no more.
    """
    seconds = 0 if cursor is None else min(max(wait_seconds, 1), WAIT_SECONDS_MAX)
    asked = {**query, "cursor": cursor, "waitSeconds": seconds}

    async def ask() -> Page:
        return (await space.request("GET", "/watch", query=asked, hold_seconds=seconds)).body

    return await _run_until_set(stop, ask() if cursor is None else retry_transient(ask))


async def _run_until_set(event: Event | None, call: Coroutine[Any, Any, T]) -> T | None:
    """What the call returns, or None as soon as the event is set."""
    stop = Flag()
    asking = asyncio.ensure_future(call)
    async with forward_event(event, stop):
        stopping = asyncio.ensure_future(stop.wait())
        try:
            await asyncio.wait([asking, stopping], return_when=asyncio.FIRST_COMPLETED)
            return await asking if asking.done() else None
        finally:
            asking.cancel()
            stopping.cancel()


class _Reader(Generic[E]):
    """How far was read, and what is there for the next calls. Several may read together: each event goes to one."""

    def __init__(self, ask: FetchPage, shape: Callable[[WatchedEvent], E], cursor: str | None) -> None:
        self._fetch = ask
        self._convert = shape
        self._cursor = cursor
        self._buffer: deque[E] = deque()
        self._lock = threading.Lock()
        self._ended = False

    def _pop(self) -> E | None:
        with self._lock:
            return self._buffer.popleft() if self._buffer else None

    def _add_page(self, asked: str | None, page: Page | None) -> None:
        """asked: the position from which the page goes on."""
        with self._lock:
            if page is None:
                self._ended = True
            elif asked == self._cursor and not self._ended:  # else somebody else had these before
                self._cursor = page["nextCursor"]
                self._buffer.extend(self._convert(event) for event in _with_cursors(page))

    def _end(self) -> None:
        with self._lock:
            self._ended = True
            self._buffer.clear()


def _with_cursors(page: Page) -> Iterator[WatchedEvent]:
    events = page["events"]
    for event in events:
        # Behind the last one, all that did not match counts as read too.
        cursor = page["nextCursor"] if event is events[-1] else event["eventId"]
        yield cast(WatchedEvent, {**event, "cursor": cursor})


class AsyncEvents(_Reader[E], AsyncIterator[E]):
    """For asynchronous code. It begins with the first event asked for, and never ends by itself."""

    def __aiter__(self) -> AsyncEvents[E]:
        return self

    async def __anext__(self) -> E:
        while (event := self._pop()) is None:
            if self._ended:
                raise StopAsyncIteration
            asked = self._cursor
            self._add_page(asked, await run_async(self._fetch(asked)))
        return event

    async def aclose(self) -> None:
        """End it."""
        self._end()


class BlockingEvents(_Reader[E], Iterator[E]):
    """For blocking code. It begins where it is made, and never ends by itself."""

    def __init__(self, ask: FetchPage, shape: Callable[[WatchedEvent], E], cursor: str | None) -> None:
        super().__init__(ask, shape, cursor)
        if cursor is None:
            self._add_page(None, run_sync(ask(None)))

    def __next__(self) -> E:
        while (event := self._pop()) is None:
            if self._ended:
                raise StopIteration
            asked = self._cursor
            self._add_page(asked, run_sync(self._fetch(asked)))
        return event

    def close(self) -> None:
        """End it."""
        self._end()
