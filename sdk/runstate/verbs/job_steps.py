"""List the history of a durable job, without its content."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal

from runstate._operations.durable.store import read_pages
from runstate._runtime.timestamps import from_rfc3339
from runstate._session.session import Space


@dataclass(frozen=True)
class JobStep:
    """A model call, a step or a wait of a durable job.

    Attributes:
        number: Its number in the history, for `Job.retry`. Numbers have gaps.
        kind: What it is.
        name: The model, the step's name or the topic.
        state: `"started"` means that it is running or waiting, or that it will run again.
        parent: The number of the step that called it, or `None`.
        at: When a step or a wait started, or when a model call ended.
        seconds: How long it took, or `None` if it has not ended.
        input_tokens: The input tokens of a model call that reported them, or `None`.
        output_tokens: Its output tokens, or `None`.
        cost: What a model call was charged in dollars, such as `"0.0004"`. `None` unless its meter has a budget.
    """

    number: int
    kind: Literal["model", "step", "wait"]
    name: str
    state: Literal["started", "succeeded", "failed", "timed_out"]
    parent: int | None
    at: datetime
    seconds: float | None
    input_tokens: int | None
    output_tokens: int | None
    cost: str | None


async def read_steps(space: Space, task_id: str) -> list[JobStep]:
    """Return the records that have not been discarded. Runs on the private loop."""
    rows = [row async for page in read_pages(space, task_id) for row in page["records"]]
    return [_job_step(row) for row in rows if not row.get("discarded")]


def _job_step(row: Mapping[str, Any]) -> JobStep:
    return JobStep(
        number=row["number"],
        kind=row["kind"],
        name=row.get("name", ""),
        state=row["state"],
        parent=row.get("parent"),
        at=from_rfc3339(row["at"]),
        seconds=row["durationMs"] / 1000 if "durationMs" in row else None,
        input_tokens=row.get("inputTokens"),
        output_tokens=row.get("outputTokens"),
        cost=row.get("cost"),
    )
