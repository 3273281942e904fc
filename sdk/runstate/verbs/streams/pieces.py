"""The pieces that `Job.stream` yields."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from runstate._operations.streams.subscriptions import Page, Subscription
from runstate._runtime import worker_loop
from runstate._runtime.loop import run_async, run_sync

Subscribe = Callable[[], Coroutine[Any, Any, Subscription]]  # runs on the private loop


@dataclass(frozen=True)
class Piece:
    """Text to add to one part of a job's stream.

    Attributes:
        cursor: The value of `after` that resumes the stream after this piece.
        part: Identifies the part within the stream. For a question, it is the question's ID.
        job_id: The first ID of the job that has written it, which may be a sub-agent.
        queue: The name of that job's queue.
        kind: `"model"` for a model call's text, `"text"` for a part of your own and `"question"` for an open `ask`.
            `"incomplete"` is the marker of a stream that lacks some text.
        text: The text to append. A question has its data here, as JSON.
        reset: Whether to discard first what the part had. A question is reset when it closes.
        name: The name of a part of your own, or `None`.
    """

    cursor: str
    part: str
    job_id: str
    queue: str
    kind: Literal["model", "text", "question", "incomplete"]
    text: str
    reset: bool
    name: str | None = None

    @property
    def data(self) -> Any:
        """The data of a question that has just opened, or `None`."""
        return json.loads(self.text) if self.kind == "question" and self.text else None


def iterate(subscribe: Subscribe) -> Generator[Piece, None, None]:
    worker_loop.warn_if_blocking("a read of a job's stream", "`async for piece in job.astream()`")
    with run_sync(subscribe()) as subscription:
        page: Page = {}
        while "state" not in page:
            page = subscription.next_page() or {}
            yield from map(_piece, page.get("pieces", ()))


async def aiterate(subscribe: Subscribe) -> AsyncGenerator[Piece, None]:
    with await run_async(subscribe()) as subscription:
        page: Page = {}
        while "state" not in page:
            page = await subscription.anext_page() or {}
            for row in page.get("pieces", ()):
                yield _piece(row)


def _piece(row: Mapping[str, Any]) -> Piece:
    return Piece(
        row["cursor"], row["part"], row["jobId"], row["queue"], row["kind"], row["text"], row["reset"], row.get("name")
    )
