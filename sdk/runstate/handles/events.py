"""What happens in a space, told as it happens or afterwards: who took what, what lapsed, what was decided.

    async for event in rs.events.watch(types=["claim.lapsed"]):
        print(event["aggregate"]["id"], event["payload"])

Which types there are is in the server's documentation. A program that remembers the `cursor` of the last event that it
has dealt with goes on there after a restart, for as long as the events are kept.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypedDict, cast

from runstate._operations.event_stream import (
    WAIT_SECONDS,
    AsyncEvents,
    BlockingEvents,
    FetchPage,
    WatchedEvent,
    next_page,
)
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.shutdown import Event
from runstate._session.session import Space
from runstate._transport.retrying import drop_none
from runstate.errors import ConfigError


class EventPage(TypedDict, total=False):
    """events: without `cursor`. nextCursor: to go on behind them. more: True when there are more already."""

    events: list[dict[str, Any]]
    nextCursor: str
    more: bool


async def _list(space: Space, cursor: str | None, limit: int | None) -> EventPage:
    reply = await space.request("GET", "/events", query={"cursor": cursor, "limit": limit})
    return cast(EventPage, reply.body)


def _page_fetcher(
    space: Space,
    types: str | Iterable[str] | None,
    aggregate: Mapping[str, str] | None,
    scope_id: str | None,
    limit: int | None,
    wait_seconds: int | None,
    stop: Event | None,
) -> FetchPage:
    """Raises ConfigError."""
    if aggregate is not None and not {"type", "id"} <= set(aggregate):
        raise ConfigError(f"aggregate: must have a type and an id, not {dict(aggregate)!r:.80}")
    about = None if aggregate is None else f"{aggregate['type']}:{aggregate['id']}"
    query = drop_none(types=join_types(types), aggregate=about, scopeId=scope_id, limit=limit)
    seconds = WAIT_SECONDS if wait_seconds is None else wait_seconds
    return lambda cursor: next_page(space, query, cursor, seconds, stop)


def join_types(types: str | Iterable[str] | None) -> str | None:
    """As the server reads them: separated by commas, None for all."""
    return types if isinstance(types, str) or types is None else ",".join(types) or None


def _identity(event: WatchedEvent) -> WatchedEvent:
    return event


class EventsAPI:
    """The events of a space, for asynchronous code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def list(self, *, cursor: str | None = None, limit: int | None = None) -> EventPage:
        """Events that have happened: those behind a cursor, or the oldest that are kept. limit: 1 to 1000, or 100.

        Raises CursorExpiredError when the next events are kept no more.
        """
        return await run_async(_list(self._space, cursor, limit))

    def watch(
        self,
        *,
        cursor: str | None = None,
        types: str | Iterable[str] | None = None,
        aggregate: Mapping[str, str] | None = None,
        scope_id: str | None = None,
        limit: int | None = None,
        wait_seconds: int | None = None,
        stop_event: Event | None = None,
    ) -> AsyncEvents[WatchedEvent]:
        """Events as they happen, each once and in order, also while nodes come and go; it ends with `stop_event`.

        cursor: go on behind that event; without, with what happens after the first event is asked for.
        types: such as "claim.lapsed". aggregate: the thing they are about, {"type": "claim", "id": key}.
        scope_id: of a run, with all below it. limit: of events in one answer, 1 to 1000.
        wait_seconds: for which the server holds a question while nothing happens, 1 to 30.

        Raises CursorExpiredError when events that should come next are kept no more, so that none is missed unseen.
        """
        ask = _page_fetcher(self._space, types, aggregate, scope_id, limit, wait_seconds, stop_event)
        return AsyncEvents(ask, _identity, cursor)


class BlockingEventsAPI:
    """The events of a space, for blocking code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    def list(self, *, cursor: str | None = None, limit: int | None = None) -> EventPage:
        """As `EventsAPI.list`."""
        return run_sync(_list(self._space, cursor, limit))

    def watch(
        self,
        *,
        cursor: str | None = None,
        types: str | Iterable[str] | None = None,
        aggregate: Mapping[str, str] | None = None,
        scope_id: str | None = None,
        limit: int | None = None,
        wait_seconds: int | None = None,
        stop_event: Event | None = None,
    ) -> BlockingEvents[WatchedEvent]:
        """As `EventsAPI.watch`, but without a cursor it begins with what happens after this call."""
        ask = _page_fetcher(self._space, types, aggregate, scope_id, limit, wait_seconds, stop_event)
        return BlockingEvents(ask, _identity, cursor)
