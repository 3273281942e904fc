"""Each space has an ordered log of events, which records changes such as an acquired claim or a failed job.

Use `rs.events` to read the log of the whole space, and `runstate.events()` to follow one run. The types of the
cluster's own events contain a dot, as in `task.failed`, and the types from `emit` never do.

To resume after a restart, store the `cursor` of the last event that you processed and pass it to `watch`. This works as
long as the cluster retains the events that follow it.

Example:
    async for event in rs.events.watch(types=["claim.lapsed"]):
        print(event["aggregate"]["id"], event["payload"])
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, TypedDict, cast

from runstate._core.runtime.checking import is_checking
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.shutdown import Event
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.values.codec import EVENT_DATA
from runstate._core.waits.long_poll import (
    WAIT_SECONDS,
    AsyncEvents,
    BlockingEvents,
    FetchPage,
    Page,
    WatchedEvent,
    next_page,
    oldest_page,
    with_gap_warning,
)
from runstate._core.work.job_context import Delivery, job_in
from runstate.durable.engine.calls import run_blocking
from runstate.durable.fake_routine import fake_routine
from runstate.durable.state.routines import keeping_busy
from runstate.errors import ConfigError, LeaseLostError
from runstate.runs.implicit_steps import home_of, unless_recorded
from runstate.runs.owners import check_run
from runstate.runs.run import Run, Verbs
from runstate.runs.status import RunStatus, read_status

_TYPE = re.compile(r"[A-Za-z][A-Za-z0-9_:-]{0,63}")


@dataclass(frozen=True)
class RunEvent:
    """An event of a run, yielded by `runstate.events()`.

    Attributes:
        id: The event's ID. IDs increase over time.
        type: The event type, such as `"task.failed"`. A type without a dot comes from `emit`.
        at: When the event happened.
        data: The payload, whose fields depend on the type.
        job_id: The ID of the job that the event is about, or whose handler emitted it. Otherwise `None`.
        run_id: The ID of the run in which it happened, which may be a descendant.
    """

    id: str
    type: str
    at: datetime
    data: dict[str, Any] = field(default_factory=dict)
    job_id: str | None = None
    run_id: str | None = None

    @property
    def cursor(self) -> str:
        """Pass this as `events(after=...)` to resume after the event."""
        return self.id


def run_event(event: WatchedEvent) -> RunEvent:
    """Convert an event of a stream."""
    payload, about = event["payload"] or {}, event["aggregate"]
    data = payload if "." in event["type"] else payload["data"]
    job_id = about["id"] if about["type"] == "task" else None
    return RunEvent(
        event["eventId"], event["type"], datetime.fromisoformat(event["createdAt"]), data, job_id, event["scopeId"]
    )


def last_event(task: Mapping[str, Any]) -> RunEvent | None:
    """Return the latest event that a task's handler has emitted, or None."""
    if (event := task.get("lastEvent")) is None:
        return None
    return RunEvent(
        event["eventId"],
        event["type"],
        datetime.fromisoformat(event["createdAt"]),
        event["data"],
        task["id"],
        event["scopeId"],
    )


class WatchVerbs(Verbs):
    """Mixin that adds `events`, `emit` and `status` to `Runstate`."""

    @property
    def events(self) -> RunEvents:
        """Call `events()` to follow the run's events. `events.watch()` and `events.list()` cover the whole space."""
        return RunEvents(self._run)

    def aevents(
        self, *, types: str | Iterable[str] | None = None, signal: Event | None = None, after: str | None = None
    ) -> AsyncEvents[RunEvent]:
        """Async version of `events()`, for `async for`. Without `after`, it starts at the first iteration."""
        return AsyncEvents(_run_pages(self._run.current(), types, signal), run_event, after)

    def emit(self, type: str, data: object = None) -> str:
        """Add an application event to the run, and return its cursor.

        In a queue handler, the event also names the job, and `Job.status` shows the latest one. Each event is a
        replicated write, so use it for progress, not for every token of a stream. The replay of a durable
        job does not add it again.

        Args:
            type: Up to 64 letters, digits, `_`, `:` and `-`, starting with a letter.
            data: A mapping, a dataclass or a model, of at most 4,096 bytes as JSON. Readers get a `dict`.

        Raises:
            ConfigError: The type is invalid, or the data is not a JSON object.
            ValidationError: The data is too large.
            LeaseLostError: The calling handler has lost its job, for example because that was cancelled.
            StoppedError: The run has ended.

        Example:
            runstate.emit("progress", {"read": 3, "total": 8})
        """
        return run_blocking(self._emit(_event_fields(type, data), blocking=True))

    async def aemit(self, type: str, data: object = None) -> str:
        """Async version of `emit`."""
        return await self._emit(_event_fields(type, data), blocking=False)

    async def _emit(self, fields: dict[str, Any], *, blocking: bool) -> str:
        if (fake := fake_routine()) is not None:
            return fake.emit(fields)
        identity = ["emit", fields["type"], fields["payload"]]
        run = home_of(check_run(self._run.current(), "emit"), *identity)
        with run.monitor(), keeping_busy("emit"):
            return await unless_recorded(run, identity, lambda: emit(run, fields), blocking=blocking, at_once=True)

    def status(self) -> RunStatus:
        """Return the run's state, its workers and its waiters. This also works after the run has ended."""
        return run_sync(read_status(self._run.current()))

    async def astatus(self) -> RunStatus:
        """Async version of `status`."""
        return await run_async(read_status(self._run.current()))


def _event_fields(type: str, data: object) -> dict[str, Any]:
    """Return the arguments of `emit` as request fields. Raises ConfigError."""
    if not isinstance(type, str) or not _TYPE.fullmatch(type):
        raise ConfigError(
            "emit: the type must start with a letter and have at most 64 letters, digits, '_', ':' or '-', not "
            f"{type!r:.80}. Dots are reserved for the cluster's events."
        )
    payload = {} if data is None else EVENT_DATA.encode(dict(data) if isinstance(data, Mapping) else data)
    if not isinstance(payload, dict):
        raise ConfigError(f"emit: the data must be a mapping or a model, not {data!r:.80}; pass {{'value': ...}}")
    return {"type": type, "payload": payload}


async def emit(run: Run, fields: Mapping[str, Any]) -> str:
    """Add an event to the run, and return its cursor. Runs on the private loop."""
    if is_checking():
        return ""
    space = run.space
    body = {"scopeId": (await run.join()).id, **fields}

    async def send(**delivery: str) -> str:
        return str((await space.request("POST", "/events", body | delivery)).body["eventId"])

    job = None if (handling := job_in(space)) is None else handling.delivery
    if job is not None and not _ended_normally(job):
        try:
            return await send(messageId=job.message["id"], **job.lease.body)
        except LeaseLostError:
            if not _ended_normally(job):  # otherwise the outcome overtook an event that the handler did not await
                raise
    return await send()


def _ended_normally(job: Delivery) -> bool:
    return (job.lease.ended or job.is_reporting) and not job.lease.is_lost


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
        ask = _space_pages(self._space, types, aggregate, scope_id, limit, wait_seconds, stop_event)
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
        ask = _space_pages(self._space, types, aggregate, scope_id, limit, wait_seconds, stop_event)
        return BlockingEvents(ask, _identity, cursor)


class RunEvents(BlockingEventsAPI):
    """The value of `Runstate.events`. Call it for the run's events, or use `list` and `watch` for the space's."""

    def __init__(self, run: Run) -> None:
        super().__init__(run.space)
        self._run = run

    def __call__(
        self, *, types: str | Iterable[str] | None = None, signal: Event | None = None, after: str | None = None
    ) -> BlockingEvents[RunEvent]:
        """Iterate over the events of the run and its descendants, in order and without gaps or duplicates.

        Without `after`, it starts at the time of this call, and `aevents` at its first iteration.

        Args:
            types: Only events of these types, such as `"task.failed"`. Defaults to all.
            signal: An `asyncio.Event` or `threading.Event` that ends the iteration.
            after: The `cursor` of an event to resume after, or `"start"` for all retained events of the run. With
                `"start"`, it logs one warning if the space has already dropped the run's first events.

        Raises:
            CursorExpiredError: The reader fell so far behind that the next events are no longer retained. Call
                `events()` again to continue from the present.

        Example:
            for event in runstate.events(types=["task.failed"]):
                print(event.at, event.data)
        """
        return BlockingEvents(_run_pages(self._run.current(), types, signal), run_event, after)


def _run_pages(run: Run, types: str | Iterable[str] | None, stop: Event | None) -> FetchPage:
    wanted = _join_types(types)

    async def ask(cursor: str | None) -> Page | None:
        run_id = (await run.info()).id
        query = drop_none(types=wanted, scopeId=run_id)
        if cursor != "start":
            return await next_page(run.space, query, cursor, WAIT_SECONDS, stop)
        page = await oldest_page(run.space, query, stop)
        if page is not None and page.get("incomplete"):
            return with_gap_warning(page, f"run {run_id}")
        return page

    return ask


async def _list(space: Space, cursor: str | None, limit: int | None) -> EventPage:
    reply = await space.request("GET", "/events", query={"cursor": cursor, "limit": limit})
    return cast(EventPage, reply.body)


def _space_pages(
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
    query = drop_none(types=_join_types(types), aggregate=about, scopeId=scope_id, limit=limit)
    seconds = WAIT_SECONDS if wait_seconds is None else wait_seconds
    return lambda cursor: next_page(space, query, cursor, seconds, stop)


def _join_types(types: str | Iterable[str] | None) -> str | None:
    """Return event types as a comma-separated query parameter, or None for all types."""
    return types if isinstance(types, str) or types is None else ",".join(types) or None


def _identity(event: WatchedEvent) -> WatchedEvent:
    return event
