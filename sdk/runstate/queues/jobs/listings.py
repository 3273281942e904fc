"""Find the jobs of a queue in a run and its descendants, list the waiting and the failed ones, and retry the latter.

The functions run on the private loop.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Generic, TypeVar, get_args

from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate.config.units import Duration, check_count, parse_deadline
from runstate.errors import ConfigError
from runstate.queues.jobs.job import Job, JobCodecs
from runstate.queues.jobs.job_status import JobState, Task, job_status, parse_waits
from runstate.queues.sending import Locate
from runstate.runs.events import RunEvent, last_event
from runstate.runs.implicit_steps import Sending

R = TypeVar("R")

PAGE_SIZE = 500
FAILED_PAGE_SIZE = 128  # the IDs of a page must fit one URL

logger = logging.getLogger("runstate")


@dataclass(frozen=True)
class WaitingJob(Generic[R]):
    """A job that waits for a message, as `Queue.waiting` lists it.

    Attributes:
        job: The handle.
        label: The job's label, or a short form of its input.
        topics: The topics of all its open waits.
        since: When the oldest of those waits began.
        until: Their earliest deadline, or `None`.
        event: The latest event that its handler has emitted, or `None`.
    """

    job: Job[R]
    label: str
    topics: tuple[str, ...]
    since: datetime
    until: datetime | None
    event: RunEvent | None

    def answer(self, data: Any, *, topic: str | None = None, by: str | None = None) -> None:
        """Send a message that only the listed wait can receive.

        Unlike with `job.send`, a late or repeated answer cannot reach the job's next wait on the same topic.

        Args:
            data: Any JSON value except `None`. Over 64 KiB, it needs a payload store.
            topic: Selects the wait and its topic, if there are several.
            by: Who has answered, as for `Question.answer`.

        Raises:
            ConfigError: The job has several waits or topics, and `topic` does not select one.
            ConflictError: The wait is no longer open.
        """
        self._answering(data, topic, by).send()

    async def aanswer(self, data: Any, *, topic: str | None = None, by: str | None = None) -> None:
        """Async version of `answer`."""
        await self._answering(data, topic, by).asend()

    def _answering(self, data: Any, topic: str | None, by: str | None) -> Sending[None]:
        waits = vars(self).get("_waits", ())
        choices = [(wait["step"], each) for wait in waits for each in wait["topics"] if topic in (None, each)]
        if len(choices) != 1:
            on_topic = "" if topic is None else f" on topic {topic!r}"
            raise ConfigError(
                f"answer: job {self.job.id} was listed with {len(choices)} waits or topics{on_topic}, and an answer "
                f"needs exactly one. Pass topic= with one of {list(self.topics)}, or use `runstate.ask` in its handler "
                "and `questions()` here."
            )
        step, chosen = choices[0]
        return self.job._sending(chosen, data, step=step, by=by)


async def list_waiting(space: Space, locate: Locate, codecs: JobCodecs, limit: int | None) -> list[WaitingJob[Any]]:
    """Return the first `limit` waiting jobs in a run and its descendants."""
    return [_waiting_job(space, codecs, task) for task in await _select(space, locate, {"waitsFor": "message"}, limit)]


def _waiting_job(space: Space, codecs: JobCodecs, task: Task) -> WaitingJob[Any]:
    waits = parse_waits(task["waitsFor"])
    item: WaitingJob[Any] = WaitingJob(
        job=Job(space, task["id"], task["mailboxId"], codecs),
        label=task["label"],
        topics=waits.topics,
        since=datetime.fromisoformat(task["waitsFor"]["messages"][0]["since"]),
        until=waits.until,
        event=last_event(task),
    )
    vars(item)["_waits"] = task["waitsFor"]["messages"]  # a new field would change what `asdict` returns
    return item


@dataclass(frozen=True)
class FoundJob(Generic[R]):
    """A job that `Queue.jobs` has found.

    Attributes:
        job: The handle.
        label: The job's label, or a short form of its input.
        state: As in `JobStatus`.
        created_at: When it was sent or last retried.
        ended_at: When it ended, or `None`.
        build: The build of the worker that ran its last attempt, or `None`.
        fork_of: The ID of the job that it is a fork of, or `None`.
    """

    job: Job[R]
    label: str
    state: JobState
    created_at: datetime
    ended_at: datetime | None
    build: str | None
    fork_of: str | None


@dataclass(frozen=True)
class Search:
    """The arguments of `Queue.jobs`."""

    state: JobState | None
    since: Duration | datetime | None
    until: Duration | datetime | None
    text: str | None
    build: str | None
    limit: int | None

    async def to_query(self, space: Space) -> dict[str, Any]:
        """Raises ConfigError."""
        if self.state not in (None, *get_args(JobState)):
            raise ConfigError(f"state: must be one of {', '.join(get_args(JobState))}, not {self.state!r:.80}")
        return drop_none(
            state="PENDING" if self.state in ("waiting", "delayed") else self.state and self.state.upper(),
            createdAfter=await _time_or_age(space, self.since, "since"),
            createdBefore=await _time_or_age(space, self.until, "until"),
            search=self.text or None,
            build=self.build,
            includeEnded="true",
            order="newest",
        )


async def _time_or_age(space: Space, given: Duration | datetime | None, what: str) -> str | None:
    if given is None:
        return None
    when = parse_deadline(given, what)
    return when.isoformat() if isinstance(when, datetime) else await space.timestamp_after(-when)


async def find_jobs(space: Space, locate: Locate, codecs: JobCodecs, search: Search) -> list[FoundJob[Any]]:
    """Return the latest generations of the matching jobs, newest first."""
    tasks = await _select(
        space,
        locate,
        await search.to_query(space),
        search.limit,
        lambda task: "retriedAs" not in task and search.state in (None, job_status(task).state),
    )
    return [
        FoundJob(
            job=Job(space, task["id"], task["mailboxId"], codecs),
            label=task["label"],
            state=job_status(task).state,
            created_at=datetime.fromisoformat(task["createdAt"]),
            ended_at=datetime.fromisoformat(task["endedAt"]) if "endedAt" in task else None,
            build=task.get("build"),
            fork_of=task.get("forkOf"),
        )
        for task in tasks
    ]


async def _select(
    space: Space,
    locate: Locate,
    filters: dict[str, Any],
    limit: int | None,
    matches: Callable[[Task], bool] = lambda task: True,
) -> list[Task]:
    """Return the first `limit` matching tasks of a queue in a run and its descendants."""
    page_size = PAGE_SIZE if limit is None else min(check_count(limit, "limit"), PAGE_SIZE)
    address = await locate()
    query = {"scopeId": address.run.id, "includeDescendants": "true", "mailboxId": address.mailbox_id}
    found: list[Task] = []
    async with aclosing(_pages(space, "/tasks", query | filters | {"limit": page_size})) as pages:
        async for page in pages:
            found += filter(matches, page)
            if limit is not None and len(found) >= limit:
                break
    return found[:limit]


async def list_failed(space: Space, locate: Locate, tag: str | None) -> list[Task]:
    """Return the failed tasks that have not been retried, with their inputs and tracebacks."""
    tasks: list[Task] = []
    async for failed in _pages(space, "/failed-tasks", {**await _filter(locate, tag), "limit": FAILED_PAGE_SIZE}):
        async for page in _pages(space, "/tasks", {"ids": ",".join(row["id"] for row in failed)}):
            tasks += page
    return tasks


async def retry_failed(space: Space, locate: Locate, tag: str | None, skip_sub_agents: bool | None) -> int:
    """Retry the failed tasks in bulk, and return their number."""
    body = await _filter(locate, tag) | drop_none(skipSubAgents=skip_sub_agents)
    counts = Counter[str]()
    while True:
        page = (await space.request_with_backoff("POST", "/failed-tasks/retry", body)).body
        counts.update({name: page.get(name, 0) for name in ("changed", "leftOut", "skipped")})
        if page["nextCursor"] is None:
            break
        body = body | {"cursor": page["nextCursor"]}
    logger.info(
        "retry_failed: retried %(changed)d, left out %(leftOut)d that a lead may have replaced, and skipped "
        "%(skipped)d that cannot be retried",
        counts,
    )
    return counts["changed"]


async def _filter(locate: Locate, tag: str | None) -> dict[str, Any]:
    if tag is not None and not (isinstance(tag, str) and "=" in tag):
        raise ConfigError(f"tag: must have the form 'name=value', such as 'customer=acme', not {tag!r:.80}")
    address = await locate()
    return drop_none(scopeId=address.run.id, mailboxId=address.mailbox_id, tag=tag)


async def _pages(space: Space, path: str, query: dict[str, Any]) -> AsyncGenerator[list[Task]]:
    """Yield the pages of a list of tasks, except empty ones."""
    while True:
        page = (await space.request("GET", path, query=query)).body
        if page["tasks"]:
            yield page["tasks"]
        if page["nextCursor"] is None:
            return
        query = query | {"cursor": page["nextCursor"]}
