"""A question that a durable job has asked, and the requests that read questions."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal

from runstate._runtime.timestamps import from_rfc3339
from runstate._session.session import Space
from runstate._transport.encoding import drop_none
from runstate.errors import ConfigError, NotFoundError
from runstate.units import check_count

if TYPE_CHECKING:
    from runstate.verbs.jobs import Job

PAGE_SIZE = 500

_ID = re.compile(r"[A-Za-z0-9_-]{1,64}")

Row = Mapping[str, Any]  # a question as the HTTP API returns it


@dataclass(frozen=True)
class Question:
    """A question from `ask`, as it was when it was read. All its fields can be converted to JSON.

    Attributes:
        id: Its ID, which is safe in a URL. It stays the same through retries, a backup and an export.
        data: What was asked, as JSON data. Treat it as untrusted. `None` once the job's content has been deleted.
        state: `"open"` while it takes an answer. `"withdrawn"` means that its step has ended or was discarded, and
            `"ended"` that its job has.
        job_id: The ID of the job that has asked it.
        label: That job's label, or a short form of its input.
        step: Its number in `Job.steps`.
        since: When it was asked.
        until: Its deadline, or `None`.
        answered_by: The `by` of its answer, or `None`.
    """

    id: str
    data: Any
    state: Literal["open", "answered", "expired", "withdrawn", "ended"]
    job_id: str
    label: str
    step: int
    since: datetime
    until: datetime | None
    answered_by: str | None = None

    @property
    def job(self) -> Job[Any]:
        """The handle of the job that has asked it."""
        job: Job[Any] | None = vars(self).get("_job")
        if job is None:
            raise ConfigError(
                f"question {self.id} has no job, because it is a copy or comes from `runstate.testing.job`. Get the "
                "original with `runstate.question(id)`, or in a test pass `answers=`."
            )
        return job

    def answer(self, data: Any, *, by: str | None = None) -> None:
        """Answer the question. If this returns, `ask` returns `data`.

        A job that has failed keeps the answer for its retry.

        Args:
            data: Any JSON value except `None`, which `ask` returns at a timeout. Over 64 KiB, it needs a payload store.
            by: Who has answered, in up to 256 characters. The job's steps and the console show it.

        Raises:
            ConfigError: An argument is invalid.
            ConflictError: The question is no longer open. `details["reason"]` has its state.
        """
        self.job._sending(self.id, data, step=self.step, by=by).send()

    async def aanswer(self, data: Any, *, by: str | None = None) -> None:
        """Async version of `answer`."""
        await self.job._sending(self.id, data, step=self.step, by=by).asend()


def with_job(question: Question, job: Job[Any]) -> Question:
    """Attach the handle. It is no field, so that a question can be a step's argument or a web server's response."""
    vars(question)["_job"] = job
    return question


async def read_question(space: Space, id: str, run_id: str, job_of: Callable[[Row], Job[Any]]) -> Question:
    """Return a question of a run or its descendants. For the private loop only."""
    await space.require_feature_level(7, "`runstate.question`")
    if not _ID.fullmatch(id):  # it often comes from a URL, whose handler should need to catch only one error
        raise NotFoundError(f"question {id!r:.80} not found, because it is not a question's ID", status=404)
    row = (await space.request("GET", f"/questions/{id}", query={"scopeId": run_id})).body
    return _question(row, job_of(row))


async def list_questions(
    space: Space, limit: int | None, job_of: Callable[[Row], Job[Any]], **filters: str | None
) -> list[Question]:
    """Return the first `limit` open questions that match the filters of the HTTP API. For the private loop only."""
    page_size = PAGE_SIZE if limit is None else min(check_count(limit, "limit"), PAGE_SIZE)
    query = drop_none(limit=page_size, **filters)
    await space.require_feature_level(7, "listing questions")
    found: list[Question] = []
    while True:
        page = (await space.request("GET", "/questions", query=query)).body
        found += [_question(row, job_of(row)) for row in page["questions"]]
        if page["nextCursor"] is None or (limit is not None and len(found) >= limit):
            return found[:limit]
        query["cursor"] = page["nextCursor"]


def _question(row: Row, job: Job[Any]) -> Question:
    question = Question(
        id=row["id"],
        data=row.get("data"),
        state=row["state"],
        job_id=row["taskId"],
        label=row["label"],
        step=row["step"],
        since=from_rfc3339(row["since"]),
        until=None if row["until"] is None else from_rfc3339(row["until"]),
        answered_by=row.get("answeredBy"),
    )
    return with_job(question, job)
