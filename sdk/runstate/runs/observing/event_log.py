"""Each space has an ordered event log that records state changes, such as an acquired claim or a failed task.

To resume after a restart, store the `cursor` of the last event that you processed and pass it to `watch`. This works as
long as the cluster retains the events that follow it. The manual's "Event types" page lists the types.

Example:
    async for event in rs.events.watch(types=["claim.lapsed"]):
        print(event["aggregate"]["id"], event["payload"])
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypedDict, cast

from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.shutdown import Event
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.waits.long_poll import (
    WAIT_SECONDS,
    AsyncEvents,
    BlockingEvents,
    FetchPage,
    WatchedEvent,
    next_page,
)
from runstate.errors import ConfigError


class EventPage(TypedDict, total=False):
    """One page of the event log.

    Attributes:
        events: The events, oldest first. Unlike watched events, they have no `cursor` field.
        nextCursor: The cursor for the next page.
        more: Whether further events are already available.
        incomplete: On the first page, whether older events are no longer retained.
    """

    events: list[dict[str, Any]]
    nextCursor: str
    more: bool
    incomplete: bool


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
    """Return a function that fetches the page after a cursor. Raises ConfigError for an invalid `aggregate`."""
    if aggregate is not None and not {"type", "id"} <= set(aggregate):
        raise ConfigError(f"aggregate: must have the keys 'type' and 'id', not {dict(aggregate)!r:.80}")
    about = None if aggregate is None else f"{aggregate['type']}:{aggregate['id']}"
    query = drop_none(types=join_types(types), aggregate=about, scopeId=scope_id, limit=limit)
    seconds = WAIT_SECONDS if wait_seconds is None else wait_seconds
    return lambda cursor: next_page(space, query, cursor, seconds, stop)


def join_types(types: str | Iterable[str] | None) -> str | None:
    """Return event types as a comma-separated query parameter, or None for all types."""
    return types if isinstance(types, str) or types is None else ",".join(types) or None


def _identity(event: WatchedEvent) -> WatchedEvent:
    return event


class EventsAPI:
    """Reads the event log of a space. Available as `rs.events`."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def list(self, *, cursor: str | None = None, limit: int | None = None) -> EventPage:
        """Return one page of past events.

        Args:
            cursor: Return the events after this cursor. By default, start at the oldest retained event.
            limit: The maximum number of events, from 1 to 1000. Defaults to 100.

        Raises:
            CursorExpiredError: The events after `cursor` are no longer retained.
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
        """Iterate over events as they happen, in order and without gaps or duplicates, even across node failures.

        Args:
            cursor: Resume after this event. By default, start with the events that follow the first iteration.
            types: Only events of these types, such as `"claim.lapsed"`.
            aggregate: Only events about this object, such as `{"type": "claim", "id": key}`.
            scope_id: Only events of this run and its descendants.
            limit: The maximum number of events per request, from 1 to 1000.
            wait_seconds: The duration of each long poll, from 1 to 30.
            stop_event: An `asyncio.Event` or `threading.Event` that ends the iteration.

        Raises:
            ConfigError: `aggregate` lacks `type` or `id`.
            CursorExpiredError: The reader fell so far behind that the next events are no longer retained.
        """
        ask = _page_fetcher(self._space, types, aggregate, scope_id, limit, wait_seconds, stop_event)
        return AsyncEvents(ask, _identity, cursor)


class BlockingEventsAPI:
    """Blocking version of `EventsAPI`."""

    def __init__(self, space: Space) -> None:
        self._space = space

    def list(self, *, cursor: str | None = None, limit: int | None = None) -> EventPage:
        """Return one page of past events. See `EventsAPI.list`."""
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
        """Blocking version of `EventsAPI.watch`. Without a cursor, it starts with the events that follow this call."""
        ask = _page_fetcher(self._space, types, aggregate, scope_id, limit, wait_seconds, stop_event)
        return BlockingEvents(ask, _identity, cursor)
