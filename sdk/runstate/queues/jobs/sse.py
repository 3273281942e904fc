"""Serve a job's stream to a browser as server-sent events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Generator, Mapping, Sequence
from functools import partial
from time import monotonic
from types import MappingProxyType
from typing import Any, Literal

from runstate._core.runtime import worker_loop
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.reporting import report
from runstate._core.transport.encoding import drop_none
from runstate.errors import ConfigError, CursorExpiredError, NotFoundError, RunstateError
from runstate.queues.jobs.job import Job
from runstate.streams.ag_ui import AgUiEncoder
from runstate.streams.ai_sdk import AiSdkEncoder
from runstate.streams.sse_formats import COMMENT, COMMENT_SECONDS, Encoder, PiecesEncoder, Reason
from runstate.streams.subscriptions import Subscription, check_cursor, extras

SSE_HEADERS: Mapping[str, str] = MappingProxyType(
    {
        "content-type": "text/event-stream",
        "cache-control": "no-cache, no-transform",  # compression would hold events back
        "x-accel-buffering": "no",  # and so would nginx
        "x-vercel-ai-ui-message-stream": "v1",
    }
)


def sse(
    job: Job[Any],
    *,
    after: str | None = None,
    format: Literal["pieces", "ai-sdk", "ag-ui"] = "pieces",
    request: Mapping[str, Any] | None = None,
    reasoning: bool | None = None,
    tools: bool | None = None,
    status: bool = False,
    ends: bool = False,
) -> SseBody:
    """Return the body of a response that sends a job's stream as server-sent events.

    Send it with the headers `runstate.SSE_HEADERS`. If the job's ID comes from a client, get the job with `within`. A
    client's disconnect does not cancel the job.

    The format `"pieces"` is for `EventSource`. Each `Piece` is an unnamed event, with its cursor as the ID and its
    fields as JSON in camelCase. The last event is named `end`, and has the job's `state`. If the stream cannot be read,
    that state is `"unavailable"`, with a `message` for the user and a `reason`: `"not_found"`, `"bad_cursor"` or
    `"error"`. The error itself is logged.

    The format `"ai-sdk"` is for the AI SDK's `useChat`, and `"ag-ui"` for clients of AG-UI, such as CopilotKit and
    assistant-ui. Both send the library's own events for the text, reasoning and tools that the job's queue streams. The
    reference has a page on these formats. `"ag-ui"` ends at the job's next question.

    Args:
        job: The job. Its queue needs `stream=True`.
        after: The request's `Last-Event-ID` header, if any. Only `"pieces"` uses it.
        format: `"pieces"`, `"ai-sdk"` or `"ag-ui"`.
        request: For `"ag-ui"`, the decoded JSON body of the client's request.
        reasoning: Whether to send the reasoning that the queues stream. By default, only `"pieces"` leaves it out.
        tools: The same for tool calls and their results.
        status: As for `Job.stream`. The last event of a failed job then also has its `cause`.
        ends: As for `Job.stream`. Only `"pieces"` needs it.

    Example:
        @app.get("/answers/{job_id}")
        async def read(job_id: str, customer: str = Depends(log_in), last_event_id: str | None = Header(None)):
            job = answer.job(job_id, within=runstate.child("customer", key=customer))
            return StreamingResponse(runstate.sse(job, after=last_event_id), headers=runstate.SSE_HEADERS)
    """
    if not isinstance(job, Job):
        raise ConfigError(f"job: must be a Job, such as queue.job(id) returns, not {job!r:.80}")
    given = drop_none(reasoning=reasoning, tools=tools)
    encoder = encoder_for(format, request)  # so that a mistake raises before the response has begun
    include = [*extras(**given, status=status, ends=ends), *encoder.needs]
    optional = [name for name in encoder.wants if name not in given]
    return SseBody(job, after if format == "pieces" else None, format, request, include, optional)


def encoder_for(format: str, request: object) -> Encoder:
    """Raises ConfigError."""
    if format == "ag-ui":
        return AgUiEncoder(request)
    if format not in ("pieces", "ai-sdk"):
        raise ConfigError(f"format: must be 'pieces', 'ai-sdk' or 'ag-ui', not {format!r:.80}")
    if request is not None:
        raise ConfigError(f"request: has no effect in the format {format!r}; omit it, or pass format='ag-ui'")
    return PiecesEncoder() if format == "pieces" else AiSdkEncoder()


class SseBody:
    """The bytes of a response, for `for` or `async for`. Returned by `sse`.

    Django prefers `for`, and under ASGI it then buffers the whole response. Give it `aiter(body)` there.
    """

    def __init__(
        self,
        job: Job[Any],
        after: str | None,
        format: str,
        request: object = None,
        include: Sequence[str] = (),
        optional: Sequence[str] = (),
    ) -> None:
        self._job = job
        self._after = after
        self._make_encoder = partial(encoder_for, format, request)
        self._include = include
        self._optional = optional
        self._chunks: Generator[bytes] | None = None

    def __iter__(self) -> Generator[bytes]:
        self._chunks = self._iterate()
        return self._chunks

    async def __aiter__(self) -> AsyncGenerator[bytes]:
        encoder = self._make_encoder()
        yield COMMENT.encode()
        try:
            while (subscription := await run_async(self._subscribe())) is None:
                yield COMMENT.encode()
            began = monotonic()
            with subscription:
                while not encoder.has_ended:
                    page = await subscription.anext_page(max(began + encoder.due_at - monotonic(), 0))
                    if text := encoder.encode(page, monotonic() - began):
                        yield text.encode()
        except RunstateError as error:
            yield self._fail(encoder, error)

    def close(self) -> None:
        """Stop reading the stream for a `for` loop. A WSGI server calls this when its client has disconnected."""
        if self._chunks is not None:
            self._chunks.close()

    def _iterate(self) -> Generator[bytes]:
        worker_loop.warn_if_blocking("a `for` loop over `sse()`", "`async for`")
        encoder = self._make_encoder()
        yield COMMENT.encode()
        try:
            while (subscription := run_sync(self._subscribe())) is None:
                yield COMMENT.encode()
            began = monotonic()
            with subscription:
                while not encoder.has_ended:
                    page = subscription.next_page(max(began + encoder.due_at - monotonic(), 0))
                    if text := encoder.encode(page, monotonic() - began):
                        yield text.encode()
        except RunstateError as error:
            yield self._fail(encoder, error)

    async def _subscribe(self) -> Subscription | None:
        """Return None when a comment is due, as in an outage. Many servers notice a disconnect only when they write."""
        try:
            after = check_cursor(self._after)
        except ConfigError as error:
            raise CursorExpiredError(str(error)) from None
        try:
            subscribing = self._job._subscribe(after, self._include, self._optional)
            return await asyncio.wait_for(subscribing, COMMENT_SECONDS)
        except TimeoutError:
            return None

    def _fail(self, encoder: Encoder, error: RunstateError) -> bytes:
        """The status has been sent. Raising would only drop the connection, and `EventSource` would retry forever."""
        report(f"sse() could not read the stream of job {self._job.id:.80}: {error}")
        reason: Reason = "error"
        if isinstance(error, NotFoundError):
            reason = "not_found"
        elif isinstance(error, CursorExpiredError):
            reason = "bad_cursor"
        return encoder.fail(reason).encode()
