"""Wait for a state change, or iterate over events, with repeated long polls. The polls run on the private loop.

Transient errors do not end a wait, because the awaited work continues on other machines during an outage.

An event stream yields events in order, each exactly once. It keeps a cursor and long-polls for the events after it, so
a failover or a temporary outage loses no event. Cancelling a read does not advance the cursor.
"""

from __future__ import annotations

import asyncio
import math
import random
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from functools import partial
from typing import Any, TypedDict, cast

from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.reporting import report
from runstate._core.runtime.shutdown import Event, forward_event
from runstate._core.runtime.signals import Flag
from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.work.job_context import until_attempt_ends

LONG_POLL_SECONDS = 30.0  # the server's limit on a long poll
EARLY_SECONDS = 0.5  # a long poll that returns this much too early came from a node that is shutting down
WAIT_SECONDS = 25  # default duration of a long poll for events
WAIT_SECONDS_MAX = 30


async def poll_while(
    space: Space, path: str, waits: Callable[[Mapping[str, Any]], bool], until: float, **query: Any
) -> Mapping[str, Any]:
    """Long-poll `path` while `waits(body)` is true, until the loop time `until` at most. Return the last body."""
    time = asyncio.get_running_loop().time
    while True:
        seconds = min(max(until - time(), 0.0), LONG_POLL_SECONDS)
        held_until = time() + seconds
        parameters = {**query, "waitMs": math.ceil(seconds * 1000)}
        send = partial(space.request, "GET", path, query=parameters, long_poll_seconds=seconds, busy_until=until)
        with until_attempt_ends():
            reply = await retry_transient(send, until)
        if not waits(reply.body) or time() >= until:
            return reply.body
        if held_until - time() > EARLY_SECONDS:
            await asyncio.sleep(random.uniform(0.05, 0.2))


# ---------------------------------------------------------------------- event streams


class Aggregate(TypedDict):
    """The object that an event is about.

    Attributes:
        type: The kind of object, such as `claim`.
        id: Its ID or key.
    """

    type: str
    id: str


class WatchedEvent(TypedDict):
    """An event from an event stream.

    Attributes:
        eventId: The event's ID.
        type: The event type, such as `claim.acquired`.
        aggregate: The object that the event is about.
        scopeId: The ID of the event's run, or None if it has none.
        createdAt: When the event occurred, in RFC 3339 format.
        payload: Details that depend on the type.
        cursor: The cursor from which to resume after this event.
    """

    eventId: str
    type: str
    aggregate: Aggregate
    scopeId: str | None
    createdAt: str
    payload: dict[str, Any]
    cursor: str


Page = Mapping[str, Any]
# Fetches the page after a cursor (None means now) on the private loop. Returns None when the stream has ended.
# A reader only compares cursors and passes them back, so a stream can keep its own state in `nextCursor`.
# A stream adds `warning` to a page that follows a gap. A reader reports only the first one.
FetchPage = Callable[[Any], Coroutine[Any, Any, "Page | None"]]


async def next_page(
    space: Space, query: Mapping[str, Any], cursor: str | None, wait_seconds: int, stop: Event | None
) -> Page | None:
    """Long-poll for the matching events after `cursor`. Return None if `stop` is set first.

    Without a cursor, this only fetches the current position, and an outage is raised. With one, transient errors are
    retried indefinitely. Raises CursorExpiredError if the next events are no longer retained.
    """
    seconds = 0 if cursor is None else min(max(wait_seconds, 1), WAIT_SECONDS_MAX)
    parameters = {**query, "cursor": cursor, "waitSeconds": seconds}

    async def fetch() -> Page:
        return (await space.request("GET", "/watch", query=parameters, long_poll_seconds=seconds)).body

    with until_attempt_ends():
        return await _run_until_set(stop, fetch() if cursor is None else retry_transient(fetch))


async def oldest_page(space: Space, query: Mapping[str, Any], stop: Event | None) -> Page | None:
    """Like `next_page`, but do not wait. Start after the `cursor` of `query`, or else at the oldest retained event."""
    reply = await _run_until_set(stop, retry_transient(lambda: space.request("GET", "/events", query=query)))
    return None if reply is None else reply.body


def with_gap_warning(page: Page, subject: str) -> Page:
    """Return the page with a warning that events of `subject`, a run or a job, were dropped before it."""
    warning = (
        f"events() may have missed events of {subject}, because the space has dropped its oldest events. To deliver an "
        "agent's answer, use stream=True and job.stream(). Otherwise, raise the space's eventCount or eventDays "
        "setting."
    )
    return {**page, "warning": warning}


async def _run_until_set[T](event: Event | None, call: Coroutine[Any, Any, T]) -> T | None:
    """Return the result of `call`, or cancel it and return None as soon as the event is set."""
    stop = Flag()
    task = asyncio.ensure_future(call)
    async with forward_event(event, stop):
        stopping = asyncio.ensure_future(stop.wait())
        try:
            await asyncio.wait([task, stopping], return_when=asyncio.FIRST_COMPLETED)
            return await task if task.done() else None
        finally:
            task.cancel()
            stopping.cancel()


class _Reader[E]:
    """The cursor and buffer of a stream. With concurrent readers, each event goes to one of them."""

    def __init__(self, fetch: FetchPage, convert: Callable[[WatchedEvent], E], cursor: object) -> None:
        self._fetch = fetch
        self._convert = convert
        self._cursor = cursor
        self._buffer: deque[E] = deque()
        self._lock = threading.Lock()
        self._ended = False
        self._warned = False

    def _pop(self) -> E | None:
        with self._lock:
            return self._buffer.popleft() if self._buffer else None

    def _add_page(self, from_cursor: object, page: Page | None) -> None:
        """Buffer a page that was fetched from `from_cursor`."""
        warning = None
        with self._lock:
            if page is None:
                self._ended = True
            elif from_cursor == self._cursor and not self._ended:  # else another reader already added it
                self._cursor = page["nextCursor"]
                self._buffer.extend(self._convert(event) for event in _with_cursors(page))
                if "warning" in page and not self._warned:
                    self._warned = True
                    warning = page["warning"]
        if warning is not None:
            report(warning)  # outside the lock, because it runs the program's log handlers

    def _end(self) -> None:
        with self._lock:
            self._ended = True
            self._buffer.clear()


def _with_cursors(page: Page) -> Iterator[WatchedEvent]:
    events = page["events"]
    for event in events:
        # The last event's cursor also skips any later events that did not match the filter.
        cursor = page["nextCursor"] if event is events[-1] else event["eventId"]
        yield cast(WatchedEvent, {**event, "cursor": cursor})


class AsyncEvents[E](_Reader[E], AsyncIterator[E]):
    """An async iterator over events.

    Without a cursor, it starts at the time of the first read. It waits for new events until it is closed or stopped.
    """

    def __aiter__(self) -> AsyncEvents[E]:
        return self

    async def __anext__(self) -> E:
        while (event := self._pop()) is None:
            if self._ended:
                raise StopAsyncIteration
            from_cursor = self._cursor
            self._add_page(from_cursor, await run_async(self._fetch(from_cursor)))
        return event

    async def aclose(self) -> None:
        """End the iteration and discard buffered events."""
        self._end()


class BlockingEvents[E](_Reader[E], Iterator[E]):
    """A blocking iterator over events.

    Without a cursor, it starts at the time of its creation. It waits for new events until it is closed or stopped.
    """

    def __init__(self, fetch: FetchPage, convert: Callable[[WatchedEvent], E], cursor: object) -> None:
        super().__init__(fetch, convert, cursor)
        if cursor is None:
            self._add_page(None, run_sync(fetch(None)))

    def __next__(self) -> E:
        while (event := self._pop()) is None:
            if self._ended:
                raise StopIteration
            from_cursor = self._cursor
            self._add_page(from_cursor, run_sync(self._fetch(from_cursor)))
        return event

    def close(self) -> None:
        """End the iteration and discard buffered events."""
        self._end()
