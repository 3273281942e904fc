"""The progress of a job: its status, and the stream of the events that its handler emits.

The stream reads the job, and then watches its events. If the job ends later, the cluster's event for that arrives too,
so the job is read again only after that event, or after the cursor has expired. A job can also be deleted without an
event, which a read after every EMPTY_POLLS_MAX empty long polls detects.

A space drops its oldest events, but a job keeps its latest one. The stream yields that copy once it has passed the
event's position without finding it. The cluster does not know which of a job's events it has dropped, so the stream
warns if it has dropped any and the caller lacks the latest one.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Literal

from runstate._core.identity.keys import OMIT_NONE
from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.waits.long_poll import WAIT_SECONDS, Page, next_page, oldest_page, with_gap_warning
from runstate._core.work.job_context import job_in
from runstate.errors import ConfigError, CursorExpiredError, RecordedFailure
from runstate.runs.events import RunEvent, last_event

TERMINAL_STATES = frozenset({"SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED"})
_END_EVENTS = frozenset(f"task.{state.lower()}" for state in TERMINAL_STATES)
EMPTY_POLLS_MAX = 10
JobState = Literal["waiting", "delayed", "running", "succeeded", "failed", "cancelled", "expired"]

HANDLER_ERROR_PREFIX = "handler_error: "  # the cluster prepends this to a handler's error in a failure reason

Task = Mapping[str, Any]  # as the HTTP API returns it


@dataclass(frozen=True)
class WaitsFor:
    """The messages and other jobs that a job waits for.

    Attributes:
        topics: The topics on which it waits for a message.
        until: The earliest deadline of those waits, or `None`.
        jobs: The number of unfinished jobs that it waits for, including those of its gathers.
    """

    topics: tuple[str, ...]
    until: datetime | None
    jobs: int


@dataclass(frozen=True)
class JobStatus:
    """The state of a job's latest generation.

    Attributes:
        id: The job's ID.
        state: `"delayed"` covers a paused job, a backoff and `send(delay=)`. The last four states are final.
        attempt: The number of attempts that the job has used, including a running one.
        partition: The job's partition, or `None`.
        delayed_until: When the delay ends, or `None` in other states.
        error: Why the job ended without a result. Otherwise the error of its last failed attempt, or `None`.
        event: The latest event that its handler has emitted, or `None`.
        parent_id: The first ID of the job whose handler sent it, or `None`.
        waits_for: The messages and other jobs that it waits for, or `None`. Only `status` reports them.
        limited_by: The quota, pool or budget for which its handler is waiting, or `None`. Only `status` reports it.
    """

    id: str
    state: JobState
    attempt: int
    partition: str | None
    delayed_until: datetime | None
    error: str | None
    event: RunEvent | None
    parent_id: str | None = field(default=None, metadata={OMIT_NONE: True})
    waits_for: WaitsFor | None = field(default=None, metadata={OMIT_NONE: True})
    limited_by: str | None = field(default=None, metadata={OMIT_NONE: True})

    # These two are not fields, because a status can be part of the key of a recorded step, which must not change.

    @property
    def run_id(self) -> str:
        """The ID of the job's run. A job of a `gather` is in a child run that the call has created."""
        run_id: str = self._attached("run_id")
        return run_id

    @property
    def first_id(self) -> str | None:
        """The job's ID before any retry. It is `None` if the cluster did not store it at the last retry."""
        first_id: str | None = self._attached("first_id")
        return first_id

    def _attached(self, name: str) -> Any:
        if f"_{name}" not in vars(self):
            raise ConfigError(
                f"the status of job {self.id} has no {name}, because it is a copy, such as the result of a step. Read "
                f"{name} from the status that the job's handle returns, and return that value from the step."
            )
        return vars(self)[f"_{name}"]


def job_status(task: Task) -> JobStatus:
    until = datetime.fromisoformat(task["delayedUntil"]) if "delayedUntil" in task else None
    state = task["state"].lower()
    if state == "pending":
        state = "waiting" if until is None else "delayed"
    error = failure_text(task) if state == "failed" else task.get("outcomeReason") or task.get("lastError")
    status = JobStatus(
        task["id"],
        state,
        task["attempt"],
        task.get("partition"),
        until,
        error,
        last_event(task),
        task.get("parentId"),
        parse_waits(task["waitsFor"]) if "waitsFor" in task else None,
        task.get("limitedBy"),
    )
    vars(status)["_run_id"] = task["scopeId"]
    vars(status)["_first_id"] = task.get("originId", None if "retryOf" in task else task["id"])
    return status


def failure_text(task: Task) -> str:
    reason: str = task.get("outcomeReason") or "failed"
    if reason == "attempts_exhausted" and task.get("lastError"):
        return f"no attempts are left; last error: {task['lastError']}"
    return reason.removeprefix(HANDLER_ERROR_PREFIX).removeprefix("budget_refused: ")


def recorded_failure(space: Space, task: Task, *, is_old: bool) -> RecordedFailure:
    """Return the cause of a failed job's error, which has the worker's traceback and the remedy."""
    job_id = task["id"]
    attempts = task["attempt"]
    when = f"on attempt {attempts}" if attempts else "before its first attempt"
    remedy = f"call `error.job.retry()` or run `runstate retry {job_id}`"
    if (caller := job_in(space)) is not None:
        waiting = caller.delivery.message
        remedy = f"retry the job that waited for it, which reopens it: `runstate retry {waiting['taskId']}`"
    text = f"job {job_id} ({task.get('label')}) failed {when}. After you fix the cause, {remedy}."
    text = f"{text}\n{task.get('traceback') or ''}".rstrip()
    if is_old:  # after the traceback, whose source lines may no longer exist
        text += (
            "\nThis failure is from an earlier run of the job. Sending the same input has not run it again, "
            f"even if its code has changed. To do so, {remedy}."
        )
    return RecordedFailure(text)


def parse_waits(waits: Mapping[str, Any]) -> WaitsFor:
    return WaitsFor(
        topics=tuple(dict.fromkeys(topic for wait in waits["messages"] for topic in wait["topics"])),
        until=min((datetime.fromisoformat(wait["until"]) for wait in waits["messages"] if wait["until"]), default=None),
        jobs=len(waits["tasks"]) + sum(group["pending"] for group in waits["groups"]),
    )


# ------------------------------------------------------------------ events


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


async def next_job_page(space: Space, read: Callable[[], Awaitable[Task]], at: Position) -> Page | None:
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


def _latest_event(task: Task) -> dict[str, Any] | None:
    """Return a task's `lastEvent` as a page would have it."""
    if (event := task.get("lastEvent")) is None:
        return None
    return {**event, "aggregate": {"type": "task", "id": task["id"]}, "payload": {"data": event["data"]}}
