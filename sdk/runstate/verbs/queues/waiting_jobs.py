"""List the jobs of a queue that wait for a message."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Generic, TypeVar

from runstate._runtime.timestamps import from_rfc3339
from runstate._session.session import Space
from runstate.errors import ValidationError
from runstate.units import check_count
from runstate.verbs.events import RunEvent, last_event
from runstate.verbs.job_status import parse_waits
from runstate.verbs.jobs import Job, JobCodecs, Locate, Task

R = TypeVar("R")

PAGE_SIZE = 500


@dataclass(frozen=True)
class WaitingJob(Generic[R]):
    """A job that waits for a message, as `Queue.waiting` lists it.

    Attributes:
        job: The handle, whose `send` answers.
        label: The job's label, or a short form of its input.
        topics: The topics of all its open waits.
        since: When the oldest of those waits began.
        until: Their earliest deadline, or `None`.
        event: The latest event that its handler has emitted, such as the question, or `None`.
    """

    job: Job[R]
    label: str
    topics: tuple[str, ...]
    since: datetime
    until: datetime | None
    event: RunEvent | None


async def list_waiting(space: Space, locate: Locate, codecs: JobCodecs, limit: int | None) -> list[WaitingJob[Any]]:
    """Return the first `limit` waiting jobs in a run and its descendants. For the private loop only."""
    page_size = PAGE_SIZE if limit is None else min(check_count(limit, "limit"), PAGE_SIZE)
    address = await locate()
    query = {
        "scopeId": address.run.id,
        "includeDescendants": "true",
        "mailboxId": address.mailbox_id,
        "waitsFor": "message",
        "limit": page_size,
    }
    found: list[WaitingJob[Any]] = []
    while True:
        try:
            page = (await space.request("GET", "/tasks", query=query)).body
        except ValidationError:
            # A node of an earlier release lacks the filter.
            await space.require_feature_level(6, "listing waiting jobs")
            raise
        found += [_waiting_job(space, codecs, task) for task in page["tasks"]]
        if page["nextCursor"] is None or (limit is not None and len(found) >= limit):
            return found[:limit]
        query["cursor"] = page["nextCursor"]


def _waiting_job(space: Space, codecs: JobCodecs, task: Task) -> WaitingJob[Any]:
    waits = parse_waits(task["waitsFor"])
    return WaitingJob(
        job=Job(space, task["id"], task["mailboxId"], codecs),
        label=task["label"],
        topics=waits.topics,
        since=from_rfc3339(task["waitsFor"]["messages"][0]["since"]),
        until=waits.until,
        event=last_event(task),
    )
