"""The events of a run as a program sees them, and the application events that it adds with `emit`.

Every event type of the cluster has a dot, and no application type has one.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from runstate._core.runtime.checking import is_checking
from runstate._core.values.codec import EVENT_DATA
from runstate._core.waits.long_poll import WatchedEvent
from runstate._core.work.job_context import Delivery, job_in
from runstate.errors import ConfigError, LeaseLostError
from runstate.runs.run import Run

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


def event_fields(type: str, data: object) -> dict[str, Any]:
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
