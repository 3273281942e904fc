"""Serve a job's stream to a browser as server-sent events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Generator, Mapping
from time import monotonic
from types import MappingProxyType
from typing import Any, Literal

from runstate._operations.streams.subscriptions import Subscription, check_cursor
from runstate._runtime import worker_loop
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.reporting import report
from runstate.errors import ConfigError, CursorExpiredError, NotFoundError, RunstateError
from runstate.verbs.jobs import Job
from runstate.verbs.streams.sse_formats import COMMENT, COMMENT_SECONDS, ENCODERS, Encoder, Reason

SSE_HEADERS: Mapping[str, str] = MappingProxyType(
    {
        "content-type": "text/event-stream",
        "cache-control": "no-cache, no-transform",  # compression would hold events back
        "x-accel-buffering": "no",  # and so would nginx
        "x-vercel-ai-ui-message-stream": "v1",
    }
)


def sse(job: Job[Any], *, after: str | None = None, format: Literal["pieces", "ai-sdk"] = "pieces") -> SseBody:
    """Return the body of a response that sends a job's stream as server-sent events. Requires feature level 7.

    Send it with the headers `runstate.SSE_HEADERS`. If the job's ID comes from a client, get the job with `within`. A
    client's disconnect does not cancel the job.

    The format `"pieces"` is for `EventSource`. Each `Piece` is an unnamed event, with its cursor as the ID and its
    fields as JSON in camelCase. The last event is named `end`, and has the job's `state`. If the stream cannot be read,
    that state is `"unavailable"`, with a `message` for the user and a `reason`: `"not_found"`, `"bad_cursor"` or
    `"error"`. The error itself is logged.

    The format `"ai-sdk"` is for the AI SDK's `useChat`. The job's own model calls are text. Other parts are
    `data-model`, `data-text`, `data-question` and `data-incomplete`, each with `jobId`, `queue`, its whole `text` and
    any `name`. The last part is `data-end`, with the data of `end`. Version 7 of the AI SDK withdraws the text of a
    repeated call by itself. Version 6 reports an error instead, and the page must call `resumeStream()`. With
    version 6, also pass `useChat` a `Chat` of your own, or it shows the text twice after a lost connection.

    Args:
        job: The job. Its queue needs `stream=True`.
        after: The request's `Last-Event-ID` header, if any. `"ai-sdk"` ignores it, and always sends the whole message.
        format: `"pieces"` or `"ai-sdk"`.

    Example:
        @app.get("/answers/{job_id}")
        async def read(job_id: str, customer: str = Depends(log_in), last_event_id: str | None = Header(None)):
            job = answer.job(job_id, within=runstate.child("customer", key=customer))
            return StreamingResponse(runstate.sse(job, after=last_event_id), headers=runstate.SSE_HEADERS)
    """
    if not isinstance(job, Job):
        raise ConfigError(f"job: must be a Job, such as queue.job(id) returns, not {job!r:.80}")
    if format not in ENCODERS:
        raise ConfigError(f"format: must be 'pieces' or 'ai-sdk', not {format!r:.80}")
    return SseBody(job, after if format == "pieces" else None, format)


class SseBody:
    """The bytes of a response, for `for` or `async for`. Returned by `sse`.

    Django prefers `for`, and under ASGI it then buffers the whole response. Give it `aiter(body)` there.
    """

    def __init__(self, job: Job[Any], after: str | None, format: str) -> None:
        self._job = job
        self._after = after
        self._format = format
        self._chunks: Generator[bytes, None, None] | None = None

    def __iter__(self) -> Generator[bytes, None, None]:
        self._chunks = self._iterate()
        return self._chunks

    async def __aiter__(self) -> AsyncGenerator[bytes, None]:
        encoder = ENCODERS[self._format]()
        yield COMMENT.encode()
        try:
            while (subscription := await run_async(self._subscribe())) is None:
                yield COMMENT.encode()
            began = monotonic()
            with subscription:
                page = None
                while page is None or "state" not in page:
                    page = await subscription.anext_page(max(began + encoder.due_at - monotonic(), 0))
                    if text := encoder.encode(page, monotonic() - began):
                        yield text.encode()
        except RunstateError as error:
            yield self._fail(encoder, error)

    def close(self) -> None:
        """Stop reading the stream for a `for` loop. A WSGI server calls this when its client has disconnected."""
        if self._chunks is not None:
            self._chunks.close()

    def _iterate(self) -> Generator[bytes, None, None]:
        worker_loop.warn_if_blocking("a `for` loop over `sse()`", "`async for`")
        encoder = ENCODERS[self._format]()
        yield COMMENT.encode()
        try:
            while (subscription := run_sync(self._subscribe())) is None:
                yield COMMENT.encode()
            began = monotonic()
            with subscription:
                page = None
                while page is None or "state" not in page:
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
            return await asyncio.wait_for(self._job._subscribe(after), COMMENT_SECONDS)
        except asyncio.TimeoutError:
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
