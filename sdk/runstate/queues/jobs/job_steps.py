"""List the history of a durable job, with or without its content."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Literal

from runstate._core.identity.keys import OMIT_NONE
from runstate._core.runtime.reporting import report_once
from runstate._core.session.session import Space
from runstate.durable.history.content import read_contents
from runstate.durable.history.rules import HANDLER, Record
from runstate.durable.history.store import decode_body, read_pages
from runstate.durable.state import builds
from runstate.durable.step import step_key
from runstate.errors import AuthError, DivergedError, RunstateError


@dataclass(frozen=True)
class ToolCall:
    """A tool call that a model asked for.

    Attributes:
        name: The tool's name.
        arguments: Its arguments as the model wrote them, usually JSON, up to 2,000 characters.
    """

    name: str
    arguments: str


@dataclass(frozen=True)
class StepContent:
    """What a model call, a step or a wait has recorded. Models and users wrote it, so treat it as untrusted.

    Attributes:
        text: The text of a model's reply, up to 4,000 characters.
        tool_calls: The first 32 tool calls of that reply.
        response: The body of its response, if the call failed or the two fields above do not have the whole reply.
        arguments: A preview of a step's arguments, if its queue has `keep_history`.
        result: The result of a step, or the data of the message that a wait received, as JSON data.
        topic: The topic of that message.
        error: Why a step or a model call failed.
        omitted: Why the content could not be read, such as its size.
        question: What `ask` has asked, as JSON data.
    """

    text: str | None = None
    tool_calls: tuple[ToolCall, ...] = ()
    response: str | None = None
    arguments: str | None = None
    result: Any = None
    topic: str | None = None
    error: str | None = None
    omitted: str | None = None
    question: Any = field(default=None, metadata={OMIT_NONE: True})


@dataclass(frozen=True)
class JobStep:
    """A model call, a step or a wait of a durable job.

    Attributes:
        number: Its number in the history, for `Job.retry`. Numbers have gaps.
        kind: What it is.
        name: The model, the step's name, the topic or the question's ID.
        state: `"started"` means that it is running or waiting, or that it was cut off. A wait is `"withdrawn"`
            if its call was cancelled. A model call is `"discarded"` if it was paid for, but a replay does not use it.
        parent: The number of the step that called it, or `None`.
        at: When a step or a wait started, or when a model call ended.
        seconds: How long it took, or `None` if it has not ended. For a model call, this leaves out `waited_seconds`.
        input_tokens: The input tokens of a model call that reported them, or `None`.
        output_tokens: Its output tokens, or `None`.
        cost: What a model call was charged in dollars, such as `"0.0004"`. `None` unless its meter has a budget.
        content: What it has recorded. `None` without `content=True`, or if the job's success has deleted it.
        answered_by: The `by` of a wait's answer, or `None`.
        key: In a `Failure`, the step's idempotency key, which it saw as `context().key`. Otherwise `None`.
        waited_seconds: How long a model call waited for its meter's limits before it was sent, or `None`.
    """

    number: int
    kind: Literal["model", "step", "wait"]
    name: str
    state: Literal["started", "succeeded", "failed", "timed_out", "withdrawn", "discarded"]
    parent: int | None
    at: datetime
    seconds: float | None
    input_tokens: int | None
    output_tokens: int | None
    cost: str | None
    content: StepContent | None = None
    answered_by: str | None = field(default=None, metadata={OMIT_NONE: True})
    key: str | None = field(default=None, metadata={OMIT_NONE: True})
    waited_seconds: float | None = field(default=None, metadata={OMIT_NONE: True})


@contextmanager
def requiring_content(task_id: str) -> Iterator[None]:
    """Turn the refusal of a request for bodies into advice. A key with `work` is asked for a lease's token."""
    try:
        yield
    except RunstateError as error:
        if error.code not in ("FORBIDDEN", "STALE_CLAIM"):
            raise
        raise AuthError(
            f"failed to read the content of job {task_id}: the API key lacks the permission `content`. Create one that "
            "has it, with `runstate key create --permissions work,read,content`.",
            code="FORBIDDEN",
            status=403,
        ) from None


async def read_steps(space: Space, task_id: str, *, content: bool) -> list[JobStep]:
    """Return the model calls, and the steps and waits that have not been discarded. Runs on the private loop."""
    with requiring_content(task_id) if content else nullcontext():
        pages = [page async for page in read_pages(space, task_id, bodies="true" if content else None)]
    rows, messages = ([row for page in pages for row in page[name]] for name in ("records", "messages"))
    store = space.session.config.payload_store
    # In a thread, because this loop renews leases.
    contents = await asyncio.to_thread(read_contents, rows, messages, store) if content else {}
    listed = [row for row in rows if "state" in row and (row["kind"] == "model" or not row.get("discarded"))]
    discarded = [row["number"] for row in listed if row.get("discarded")]
    if content and len(listed) > len(discarded) and not contents:
        report_once(
            f"job {task_id} has succeeded, and its content has been deleted. To keep that of later jobs, set or "
            "raise their queue's keep_history.",
            "deleted content",
        )
    if content:
        contents |= {number: {"omitted": "it was discarded"} for number in discarded}
    return [_job_step(row, contents.get(row["number"])) for row in listed]


async def read_steps_to_undo(space: Space, task_id: str, proof: Mapping[str, Any]) -> list[JobStep]:
    """Return the steps with their keys and contents, newest first. `proof` has the token of the hook's job.

    Raises DivergedError for a step that this code does not define, because the hook would not recognize its name.
    """
    pages = [page async for page in read_pages(space, task_id, bodies="true", **proof)]
    rows = [row for page in pages for row in page["records"] if row["kind"] in ("step", "outcome", "part")]
    contents = await asyncio.to_thread(read_contents, rows, [], space.session.config.payload_store, strict=True)
    steps = []
    for row in reversed(rows):
        if row["kind"] == "step" and not row.get("discarded"):
            start = Record(row["number"], "step", HANDLER, decode_body(row["body"]) or {})
            if builds.is_gone(row["name"], start.body):
                raise builds.written_by(_unknown_step(task_id, row["name"]), [start.body.get("build")])
            key = step_key(pages[0]["historyId"], start)
            steps.append(replace(_job_step(row, contents[row["number"]]), key=key))
    return steps


def _unknown_step(task_id: str, name: str) -> DivergedError:
    return DivergedError(
        f"the hook must undo step {name!r} of job {task_id}, but this worker defines no step of that name. Run the "
        "code that began the job. Or keep a step of that name defined, and let the hook undo it if it needs that."
    )


def _content(fields: Mapping[str, Any]) -> StepContent:
    calls = tuple(ToolCall(**call) for call in fields.get("toolCalls", ()))
    return StepContent(tool_calls=calls, **{name: value for name, value in fields.items() if name != "toolCalls"})


def _job_step(row: Mapping[str, Any], content: Mapping[str, Any] | None) -> JobStep:
    return JobStep(
        number=row["number"],
        kind=row["kind"],
        name=row.get("name", ""),
        state="discarded" if row.get("discarded") else row["state"],
        parent=row.get("parent"),
        at=datetime.fromisoformat(row["at"]),
        seconds=row["durationMs"] / 1000 if "durationMs" in row else None,
        input_tokens=row.get("inputTokens"),
        output_tokens=row.get("outputTokens"),
        cost=row.get("cost"),
        content=None if content is None else _content(content),
        answered_by=row.get("answeredBy"),
        waited_seconds=row["waitedMs"] / 1000 if "waitedMs" in row else None,
    )
