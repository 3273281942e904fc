"""List the jobs of a queue that wait for a message."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Any, Generic, TypeVar

from runstate._core.session.session import Space
from runstate.config.units import check_count
from runstate.errors import ConfigError
from runstate.queues.jobs.job import Job, JobCodecs, Locate, Task
from runstate.queues.jobs.job_status import parse_waits
from runstate.runs.events import RunEvent, last_event
from runstate.runs.implicit_steps import Sending

R = TypeVar("R")

PAGE_SIZE = 500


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
        page = (await space.request("GET", "/tasks", query=query)).body
        found += [_waiting_job(space, codecs, task) for task in page["tasks"]]
        if page["nextCursor"] is None or (limit is not None and len(found) >= limit):
            return found[:limit]
        query["cursor"] = page["nextCursor"]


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
