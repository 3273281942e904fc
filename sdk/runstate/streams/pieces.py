"""The pieces that `Job.stream` yields."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any, Literal

from runstate._core.identity.keys import OMIT_NONE
from runstate._core.runtime import worker_loop
from runstate._core.runtime.loop import run_async, run_sync
from runstate.errors import ConfigError
from runstate.streams.subscriptions import Page, Subscription

Subscribe = Callable[[], Coroutine[Any, Any, Subscription]]  # runs on the private loop

_JSON_KINDS = ("question", "tool", "tool-result", "status")


@dataclass(frozen=True)
class Piece:
    """Text to add to one part of a job's stream.

    Attributes:
        cursor: The value of `after` that resumes the stream after this piece.
        part: Identifies the part within the stream. For a question, it is the question's ID.
        job_id: The first ID of the job that has written it, which may be a sub-agent.
        queue: The name of that job's queue.
        kind: `"model"` for a model call's text, `"text"` for a part of your own and `"question"` for an open `ask`.
            `"incomplete"` is the marker of a stream that lacks some text. A reader gets `"reasoning"`, `"tool"`,
            `"tool-result"` and `"status"` only if it asks for them.
        text: The text to append. The kinds that have `data` have it here, as JSON.
        reset: Whether to discard first what the part had. A question is reset when it closes.
        name: The name of a part of your own or of a tool, or `None`.
        step: The name of the innermost step around a model call, or `None`.
        step_id: Identifies that call of the step, or is `None`.
        end: `True` if the part is complete and the reader has asked for that, or else `None`.
    """

    cursor: str
    part: str
    job_id: str
    queue: str
    kind: Literal["model", "text", "question", "incomplete", "reasoning", "tool", "tool-result", "status"]
    text: str
    reset: bool
    name: str | None = None
    # A piece can be part of a step's stored key, which has these fields only if they are set.
    step: str | None = field(default=None, metadata={OMIT_NONE: True})
    step_id: str | None = field(default=None, metadata={OMIT_NONE: True})
    end: bool | None = field(default=None, metadata={OMIT_NONE: True})

    @property
    def data(self) -> Any:
        """The decoded text of a question, a tool call, its result or a status. Any other piece has `None`."""
        return json.loads(self.text) if self.kind in _JSON_KINDS and self.text else None


def extras(**flags: object) -> list[str]:
    """Return the names of the flags that are set, as the HTTP API's `include`. Raises ConfigError."""
    for name, value in flags.items():
        if not isinstance(value, bool):
            raise ConfigError(f"{name}: must be True or False, not {value!r:.80}")
    return [name for name, value in flags.items() if value]


def iterate(subscribe: Subscribe, *, wait: bool) -> Generator[Piece]:
    worker_loop.warn_if_blocking("a read of a job's stream", "`async for piece in job.astream()`")
    subscription = run_sync(subscribe())
    with subscription if wait else nullcontext():
        page: Page = {"more": True}
        while "state" not in page and (wait or page["more"]):
            page = (subscription.next_page() or {}) if wait else run_sync(subscription.read_stored())
            yield from map(_piece, page.get("pieces", ()))


async def aiterate(subscribe: Subscribe, *, wait: bool) -> AsyncGenerator[Piece]:
    subscription = await run_async(subscribe())
    with subscription if wait else nullcontext():
        page: Page = {"more": True}
        while "state" not in page and (wait or page["more"]):
            page = (await subscription.anext_page() or {}) if wait else await run_async(subscription.read_stored())
            for row in page.get("pieces", ()):
                yield _piece(row)


def _piece(row: Mapping[str, Any]) -> Piece:
    return Piece(
        cursor=row["cursor"],
        part=row["part"],
        job_id=row["jobId"],
        queue=row["queue"],
        kind=row["kind"],
        text=row["text"],
        reset=row["reset"],
        name=row.get("name"),
        step=row.get("step"),
        step_id=row.get("stepId"),
        end=row.get("end"),
    )
