"""The stream behind `Job.events`: the events that a job's handler emits, until the job has ended.

The stream reads the job, and then watches its events. If the job ends later, the cluster's event for that arrives too,
so the job is read again only after that event, or after the cursor has expired. A job can also be deleted without an
event, which a read after every EMPTY_POLLS_MAX empty long polls detects.

A space drops its oldest events, but a job keeps its latest one. The stream yields that copy once it has passed the
event's position without finding it. The cluster does not know which of a job's events it has dropped, so the stream
warns if it has dropped any and the caller lacks the latest one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.waits.long_poll import WAIT_SECONDS, Page, next_page, oldest_page, with_gap_warning
from runstate.errors import CursorExpiredError

TERMINAL_STATES = frozenset({"SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED"})
_END_EVENTS = frozenset(f"task.{state.lower()}" for state in TERMINAL_STATES)
EMPTY_POLLS_MAX = 10


@dataclass(frozen=True)
class Position:
    """How far a stream has read. It is immutable, so that a cancelled read changes nothing.

    Attributes:
        cursor: Where the next page starts, or None for the oldest retained event.
        yielded: The ID up to which the caller has the events. IDs sort in the order of their events.
        job_id: The generation that the cursor belongs to. Empty while the cursor is the caller's own.
        unfinished: Whether that generation is known not to have ended before the cursor.
        empty_polls: The long polls that have timed out since the job was read.
    """

    cursor: str | None
    yielded: str
    job_id: str = ""
    unfinished: bool = False
    empty_polls: int = 0

    @classmethod
    def after(cls, cursor: str | None) -> Position:
        """Return the start of a stream, from the `after` argument of `events`."""
        return cls(cursor, cursor) if cursor and cursor != "start" else cls(None, "")


async def next_job_page(space: Space, read: Callable[[], Awaitable[Mapping[str, Any]]], at: Position) -> Page | None:
    """Return the handler's next events, or None if the job has ended and has no more.

    `read` returns the job's latest generation. The page's `nextCursor` is a `Position`.
    """
    latest, resuming = None, not at.job_id and at.cursor is not None
    if not at.unfinished:
        task = await retry_transient(read)
        latest, unfinished = _latest_event(task), task["state"] not in TERMINAL_STATES
        if not (unfinished or resuming) and (latest is None or latest["eventId"] <= at.yielded):
            return None
        # The cursor of an earlier generation can be past the first events of this one.
        at = Position(at.cursor if resuming or at.job_id == task["id"] else None, at.yielded, task["id"], unfinished)
    try:
        page = await _fetch(space, at)
    except CursorExpiredError:
        if resuming and (latest is None or latest["eventId"] != at.yielded):
            raise
        return {"events": [], "nextCursor": replace(at, cursor=None, unfinished=False)}
    types = {event["type"] for event in page["events"]}
    empty_polls = at.empty_polls + (at.cursor is not None and not types and not page.get("more"))
    emitted = {event["eventId"]: event for event in page["events"] if "." not in event["type"]}
    if latest is not None and latest["eventId"] <= page["nextCursor"]:
        emitted.setdefault(latest["eventId"], latest)
    ids = sorted(id for id in emitted if id > at.yielded)
    unfinished = at.unfinished and empty_polls < EMPTY_POLLS_MAX and types.isdisjoint(_END_EVENTS)
    position = Position(page["nextCursor"], ids[-1] if ids else at.yielded, at.job_id, unfinished, empty_polls)
    result = {"events": [emitted[id] for id in ids], "nextCursor": position}
    # Only a page without a cursor is incomplete: the first of a generation, or the one after a cursor has expired.
    if page.get("incomplete") and latest is not None and latest["eventId"] > at.yielded:
        return with_gap_warning(result, f"job {at.job_id}")
    return result


async def _fetch(space: Space, at: Position) -> Page:
    query = {"aggregate": f"task:{at.job_id}"}
    if at.unfinished and at.cursor is not None:
        page = await next_page(space, query, at.cursor, WAIT_SECONDS, None)
    else:
        page = await oldest_page(space, drop_none(**query, cursor=at.cursor), None)
    assert page is not None  # there is no stop event
    return page


def _latest_event(task: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return a task's `lastEvent` as a page would have it."""
    if (event := task.get("lastEvent")) is None:
        return None
    return {**event, "aggregate": {"type": "task", "id": task["id"]}, "payload": {"data": event["data"]}}
