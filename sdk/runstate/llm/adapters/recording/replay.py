"""Record the responses to the model calls of a durable job, and replay them.

Requests are stored only as hashes. A response is recorded before its caller sees its end. A stream is therefore read
to its end in the background, even if its caller has closed it. Only an agent cuts it off then.

A caller may pass the first pieces of a stream to another model, whose reply is then recorded before the stream. So the
stream's record says how much of it could be `readEarly`, and a replay returns that part without waiting for its turn.
"""

from __future__ import annotations

import asyncio
import logging
import math
import queue
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from runstate._core.runtime import clock, tracing
from runstate._core.runtime.reporting import report, report_once
from runstate._core.runtime.signals import Flag
from runstate._core.runtime.threads import in_a_loop
from runstate.durable.engine import gate, turns
from runstate.durable.engine.calls import DurableCall, run_blocking
from runstate.durable.engine.failures import ends_attempt
from runstate.durable.engine.gate import UNREAD_SECONDS
from runstate.durable.history import exceptions
from runstate.durable.history.divergence import Made, MadeRequest
from runstate.durable.history.rules import Record
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.restarts import Restart
from runstate.durable.state.routines import Execution, Routine, outside_history
from runstate.durable.warnings import explain_tools
from runstate.errors import LeaseLostError, NonRetryableError, StoppedError
from runstate.llm import requests
from runstate.llm.accounts.accounting import Ticket
from runstate.llm.adapters.bodies import AsyncBody, derive, with_body, without
from runstate.llm.adapters.recording.recorded_form import Identity, recorded_headers, replayed_headers, secrets_of
from runstate.llm.adapters.recording.streamed_call import StreamedCall
from runstate.llm.estimates import context_tokens, remember_context
from runstate.llm.formats.embeddings import count_numbers
from runstate.llm.formats.fields import Json, object_at, parse, text_at
from runstate.llm.formats.summaries import Summary
from runstate.llm.readers import BodyReader, reader_for
from runstate.llm.refusals import before_sending, was_not_sent
from runstate.llm.usage import Api
from runstate.streams.choices import UNSTREAMED

RESPONSE_BYTES_MIN = 256 << 10  # about 100,000 tokens, or 10,000 streamed ones
_BYTES_PER_NUMBER = 14  # in a history, which compresses its 17 digits
_BYTES_PER_BASE64_NUMBER = 6
_THINKING_BETA = "thinking-binding-controls-2026-08-01"
_STALE_THINKING = b"bound to a different conversation"
_CLOSED = (
    "the job closed this stream before its end, so a replay cannot read any further. If it closes streams for a reason "
    "that can change, such as a Stop button, read them inside a step"
)

Item = bytes | Callable[[], Awaitable[None]] | BaseException | None  # a chunk, a wait, or the end of the body
OnClose = Callable[[], None]

logger = logging.getLogger("runstate")


class Exchange(Protocol):
    """One request through the meter.

    Attributes:
        request: The request as it is sent.
        on_event: If set, it gets the events of a successful response, as `BodyReader.on_event` does.
        reader: The reader of that response.
    """

    request: Any
    ticket: Ticket
    on_event: Callable[[Json], None] | None
    reader: BodyReader

    async def send(self) -> Any:
        """Wait for capacity, and return the provider's response."""


Prepare = Callable[[Any, Json], Exchange]  # takes a request and its parsed body


class RecordedCall:
    """One model call of a durable job, through httpx2 or httpx."""

    def __init__(
        self,
        routine: Routine,
        http: Any,
        identity: Identity,
        request: Any,
        body: Json,
        prepare: Prepare,
        *,
        blocking: bool,
    ) -> None:
        self._call = DurableCall(routine, blocking=blocking)
        self._http = http
        self._api = identity.api
        self._request = request
        self._body = body
        self._prepare = prepare
        path = request.url.path
        self._streams = bool(body.get("stream")) or ":stream" in path or path.endswith("-stream")
        self._model = text_at(body, "model")
        self._room = _Room(self._call, identity.api, path, body)
        self._exchange: Exchange | None = None
        self._began_at = 0.0
        self._waited_seconds = 0.0  # for the meter's limits
        self._content = bytearray()
        self._shown: StreamedCall | None = None
        if (stream := self._call.store.stream) is not None and not UNSTREAMED.get():
            self._shown = StreamedCall(routine, stream, identity.api, asks_for_stream=self._streams)
        self._summary = Summary(identity.api) if self._shown is None else self._shown.summary
        self._passed = 0
        self._cut_after: float | None = None  # the seconds after which an agent closed its stream
        self._reading = Flag()  # set when its stream has been read
        self._closing: asyncio.Future[None] | None = None
        self._calls_seen = 0  # the routine's model calls when its stream last passed something on
        tools = identity.conversation.tools
        self._tools = tools
        self._secrets = secrets_of(request)
        with self._call.store.lock:
            routine.model_calls += 1
            routine.execution.secrets |= self._secrets
            self._match = routine.replay.match_request(identity.request, identity.conversations, tools)
            unrecorded = routine.tools.unrecorded(identity.returns)
            self._mark = routine.tools.note_request(tools)
        for names in unrecorded:
            _warn_of_tools(routine, names)
        if self._match.record is None and (date := routine.execution.dates.find_unexplained(identity.user_texts())):
            routine.warn_if_replayed("date", partial(_warn_of_date, routine, date))
        self._made = Made("model", self._model, identity.parts, tools)
        record = self._match.record
        self._fields = self._call.note_match(self._made, self._match.body["key"], record, record)
        if (noted := routine.execution.requests) is not None:
            noted.append(MadeRequest(self._made, request.content, record, self._match.guessed))

    async def run(self) -> Any:
        """Return the recorded response, or else send the request."""
        return await self._call.guard(self._replay_or_send())

    async def _replay_or_send(self) -> Any:
        call = self._call
        call.check_changes(call.routine.changes.check_turn)
        match = self._match
        tracing.note_model_call(is_replayed=match.record is not None)
        await self._prepare_match()
        if match.record is None:
            return await gate.live_in_task(call, self._send_if_room, outlives_caller=False)
        self._room.note(match.record)
        with call.store.lock:
            is_early = "readEarly" in match.record.body and not call.routine.replay.is_next(match.record)
            if is_early:  # its reader may await a later record
                call.routine.replay.unclaimed.add(match.record)
        if not is_early:
            await turns.play(call, match.record)
        if "status" not in match.record.body and call.gave_up_after is not None:
            await turns.outlast(call, call.gave_up_after)
        if match.record.failed:
            self._note_failed(match.record.body)
        else:
            self._note_response(match.record.body)
        return self._replayed(match.record, is_early=is_early)

    async def _prepare_match(self) -> None:
        """Do what the request's match requires before it is replayed or sent."""
        call = self._call
        if self._match.guessed and not call.execution.has_guessed:
            call.execution.has_guessed = True
            logger.info(
                "%s replays a response although its request has changed, because the conversation is the same",
                call.execution.job.delivery.lease.label,
            )
        if self._match.note is not None:
            await call.append("note", self._match.note)
        if self._match.restart:
            raise call.interrupt(Restart("a response may have gone to the wrong request"))

    async def _play_end(self, record: Record) -> None:
        """Wait for the turn of a stream that was returned early. Its reader may be another task than its caller."""
        call = DurableCall(self._call.routine, blocking=self._call.blocking)
        call.made = self._made
        call.gave_up_after = self._call.gave_up_after
        with call.store.lock:
            call.routine.replay.unclaimed.discard(record)
        await turns.play(call, record)

    def _note_response(self, body: Json) -> None:
        self._call.execution.has_model_failed = False
        with self._call.store.lock:
            self._call.routine.tools.note_response(self._mark, body.get("summary"))

    def _note_failed(self, body: Json) -> None:
        self._call.execution.has_model_failed = "aborted" not in body
        with self._call.store.lock:
            self._call.routine.replay.note_failed(self._match)

    def _replayed(self, record: Record, *, is_early: bool) -> Any:
        error = exceptions.rebuild(record.body["error"]) if "error" in record.body else None
        if error is not None and "status" not in record.body:
            if was_not_sent(error):
                with before_sending():
                    raise error
            raise error
        content = record.body["content"].encode("latin-1")
        items: list[Item] = [content, error]
        if is_early:
            size = record.body["readEarly"]
            items = [content[:size], partial(self._play_end, record), content[size:], error]
        if self._call.gave_up_after is not None:  # a timeout may have closed it, and must fire again
            items.insert(-1, partial(turns.outlast, self._call, self._call.gave_up_after))
        if "aborted" in record.body:
            items.insert(-1, partial(turns.restart_if_error_is_withheld, self._call))
        headers = replayed_headers(record.body["status"], record.body["headers"])
        body = _queued_body(self._http, self._call, _Items(items))
        return self._http.Response(record.body["status"], headers=headers, stream=body)

    # ------------------------------------------------------------------ a live call

    async def _send_if_room(self) -> Any:
        if (stream := self._call.store.stream) is not None and (error := stream.choice.find_misspelling(self._tools)):
            raise self._call.interrupt(error)
        async with self._room.reserved():
            return await self._send()

    async def _send(self) -> Any:
        call = self._call
        self._began_at = clock.monotonic()
        if self._shown is not None:
            self._shown.begin(self._body)
        try:
            response = await self._respond()
            reader = self._exchange.reader if self._exchange and response.is_success else None
            if reader is not None and (reader.streams or self._streams):
                return with_body(self._http, self._request, response, self._read_ahead(response, reader))
            await self._read(response, None, lambda _: None)
        except asyncio.CancelledError:
            call.execution.unanswered = True
            self._withdraw_text()
            raise
        except Exception as error:
            redacted = await self._record(None, error)
            if redacted is None:
                raise
        else:
            await self._record(response, failed=not response.is_success)
            body = _queued_body(self._http, call, _Items([bytes(self._content), None]))
            return with_body(self._http, self._request, response, body)
        raise redacted  # outside the `except` block, so that no traceback shows the original

    async def _respond(self) -> Any:
        """Send the request. Send it once more if Claude rejects the thinking that an earlier attempt received."""
        execution = self._call.execution
        _recall_context(self._call.routine, self._api, self._body)
        response = await self._send_once(self._request, self._body)
        if self._api != "messages" or response.status_code != 400 or not execution.store.is_resumed:
            return response
        rejection = response.read() if self._call.blocking else await response.aread()
        if (changed := without_stale_thinking(self._http, self._request, rejection)) is None:
            return response
        if not execution.has_dropped_thinking:
            execution.has_dropped_thinking = True
            report(
                f"job {execution.job.delivery.message['taskId']} sends its requests again with drop_block, because "
                "Claude rejects thinking from before its system prompt or its tools changed. To keep that thinking, "
                "read facts such as the date in a step, and put edits behind `runstate.job_version()`."
            )
        self._exchange = None
        return await self._send_once(changed, object_at(parse(changed.content)))

    async def _send_once(self, request: Any, body: Json) -> Any:
        with outside_history():  # the request may reach another meter
            with before_sending():
                self._exchange = exchange = self._prepare(request, body)
            exchange.on_event = self._summary.add if self._shown is None else self._shown.on_event
            exchange.ticket.is_recorded = True
            asked_at = clock.monotonic()
            try:
                response = await exchange.send()
            finally:
                self._waited_seconds += (exchange.ticket.admitted_at or clock.monotonic()) - asked_at
        response.request = self._request
        return response

    def _read_ahead(self, response: Any, reader: BodyReader) -> Any:
        """Return the body of a stream, which a thread or a task reads and records."""
        routine = self._call.routine
        self._calls_seen = routine.model_calls
        items: queue.Queue[Item] | asyncio.Queue[Item] = queue.Queue() if self._call.blocking else asyncio.Queue()
        body = _queued_body(self._http, self._call, items, partial(self._on_close, response, reader))
        reading = self._read_stream(response, reader, items.put_nowait)
        if not self._call.blocking:
            self._reading = routine.track_task(asyncio.ensure_future(reading), is_unread=body.is_unread)
            return body
        self._reading = routine.track(is_unread=body.is_unread)

        def read() -> None:
            try:
                run_blocking(reading)
            finally:
                self._reading.set()

        threading.Thread(target=copy_context().run, args=[read], name="runstate-stream", daemon=True).start()
        return body

    def _on_close(self, response: Any, reader: BodyReader) -> None:
        """Stop the provider if an agent has closed its stream early. A thread notices that at the next chunk."""
        call = self._call
        # If an interrupt may be the cause, the call finishes, because the next attempt would pay for it again.
        has_ended = response.is_closed or reader.finished or reader.failed
        if has_ended or call.routine.phase >= Phase.INTERRUPTED or call.execution.job.has_ended:
            return
        self._cut_after = clock.monotonic() - self._began_at
        if not call.blocking:
            self._closing = asyncio.ensure_future(response.aclose())

    async def _read_stream(self, response: Any, reader: BodyReader, put: Callable[[Item], None]) -> None:
        end: BaseException | None = None
        try:
            try:
                await self._read(response, reader, put)
            except Exception as error:
                end = error
            if self._closing is not None:
                await self._closing  # which settles the call, so that the record has its cost
            if self._cut_after is not None and (end is not None or not reader.finished):
                end = RuntimeError(_CLOSED)
                self._fields |= {"aborted": True, "abandonedAfter": self._cut_after}
            self._note_other_calls()
            end = await self._record(response, end, failed=reader.failed or not reader.finished) or end
            self._call.routine.responses.pop(self._reading, None)  # before its caller can see the end
            put(bytes(self._content[self._passed :]))
        except BaseException as error:
            end = error
            self._withdraw_text()
        put(end)

    def _end_text(self, *, failed: bool) -> None:
        """Let the call's record name its parts, or else reset them."""
        if self._shown is not None and (key := self._shown.end(failed=failed, is_cut_off="aborted" in self._fields)):
            self._fields["streamPart"] = key
        if self._shown is not None and not failed:
            self._fields |= self._shown.withheld_fields()
        self._withdraw_text()

    def _withdraw_text(self) -> None:
        """Reset the parts of a call that has no answer in the history. A job that was stopped keeps its text."""
        if self._shown is not None and "streamPart" not in self._fields and not self._call.execution.job.has_ended:
            self._shown.withdraw()

    def _note_other_calls(self) -> None:
        """If a model call has begun since the last piece was passed on, note that it may depend on those so far."""
        if (count := self._call.routine.model_calls) > self._calls_seen:
            self._calls_seen = count
            self._fields["readEarly"] = self._passed

    async def _read(self, response: Any, reader: BodyReader | None, put: Callable[[Item], None]) -> None:
        """Read a body to its end. With the meter's `reader`, pass it on until that has seen the reply's last event."""

        job = self._call.execution.job

        def offer(chunk: bytes) -> bool:
            """Take a chunk, unless the stream must stop. Any other body is complete, and has the call's exact cost."""
            if reader is not None and (job.has_ended or (self._cut_after is not None and not reader.finished)):
                return False
            self._content += chunk
            if reader is not None and not (reader.finished or reader.failed):
                self._note_other_calls()
                self._passed = len(self._content)
                put(chunk)
            return True

        def take(chunk: bytes) -> None:
            if not offer(chunk):
                self._content += chunk
                raise self._call.interrupt() if job.has_ended else RuntimeError(_CLOSED)

        if isinstance(response.stream, AsyncBody):
            response.stream.offer = offer
        try:
            if self._call.blocking:
                for chunk in response.iter_bytes():
                    take(chunk)
            else:
                async for chunk in response.aiter_bytes():
                    take(chunk)
        finally:
            response.close() if self._call.blocking else await response.aclose()

    async def _record(self, response: Any, error: BaseException | None = None, failed: bool = True) -> Exception | None:
        """Record a response, an error or both. Return what replaces an error that quotes a credential."""
        replacement = None
        failed = failed or error is not None
        self._end_text(failed=failed)
        call = self._call
        body = {**self._match.body, **self._fields}
        if response is not None:
            content = self._content.decode("latin-1")
            if not response.is_success:  # a reply could contain a placeholder key as an ordinary word
                content = exceptions.redact(content, self._secrets)
                self._content[:] = content.encode("latin-1")
            headers = recorded_headers(response.headers, self._secrets)
            body |= {"status": response.status_code, "headers": headers, "content": content}
            if (summary := self._summary.stored()) is not None:
                body["summary"] = summary
        if error is not None:
            if ends_attempt(error) or isinstance(error, (StoppedError, LeaseLostError)):
                raise call.interrupt(error)
            if call.routine.phase is Phase.UNWINDING:
                raise call.interrupt()
            body["error"] = exceptions.describe(error, self._secrets)
            replacement = None if body["error"] == exceptions.describe(error) else exceptions.rebuild(body["error"])
        if failed:
            self._note_failed(body)
        else:
            self._note_response(body)
        ticket = None if self._exchange is None else self._exchange.ticket
        call.execution.unanswered = False
        record = await call.append(
            "model",
            body,
            logging.INFO if "aborted" in body else logging.WARNING,
            companion=None if ticket is None else ticket.send_postponed,
            name=self._model if ticket is None else ticket.demand.model,
            failed=failed or None,
            durationMs=round(1000 * (clock.monotonic() - self._began_at - self._waited_seconds)),
            waitedMs=round(1000 * self._waited_seconds),
            **({} if ticket is None else ticket.summary()),
        )
        self._room.note(record)
        return replacement


def _warn_of_date(routine: Routine, date: str) -> None:
    delivery = routine.execution.job.delivery
    report_once(
        f"job {delivery.message['taskId']} has today's date, {date!r}, in a user message. If that comes from the "
        "clock, the job cannot resume on another day. Take the date from `runstate.job_started_at()`. If a library "
        'writes that message, see "Whole applications" in the manual.',
        ("date", delivery.queue_id),
    )


def _warn_of_tools(routine: Routine, names: list[str]) -> None:
    delivery = routine.execution.job.delivery
    report_once(f"job {delivery.message['taskId']}: {explain_tools(names)}", ("tools", delivery.queue_id, *names))


def _recall_context(routine: Routine, api: Api, body: Json) -> None:
    """Find the size of the response that a request continues, if only the history has that response.

    A replay does not read the sizes, because a job continues few of its responses.
    """
    reference = (
        text_at(body, "previous_response_id")
        or text_at(body, "previous_interaction_id")
        or text_at(body, "thread", "previous_message_id")
    )
    if not reference or context_tokens(reference) is not None:
        return
    store = routine.execution.store
    with store.lock:
        records = store.history.records_in(routine.number)
    for record in records:
        if record.kind == "model" and reference in (content := record.body.get("content", "")):
            reader = reader_for(api, "", streams=not content.lstrip().startswith("{"), hide_usage=False)
            reader.feed(content.encode("latin-1"))
            reader.finish()
            if (usage := reader.outcome.usage) is not None and usage.reference == reference:
                remember_context(usage.total())
                return


def without_stale_thinking(http: Any, request: Any, rejection: bytes) -> Any:
    """Return the request to send after a 400 with this body, or None if `drop_block` is no remedy.

    Claude binds a thinking block to the instructions and tools that produced it, and rejects it once they have changed.
    A replay returns such blocks to a handler whose prompt may have another date. Anthropic's remedy is to send the
    request again with `drop_block`, which drops the blocks that no longer apply. Bedrock is left out, because a
    signature covers its requests.
    """
    if _STALE_THINKING not in rejection:
        return None
    body = object_at(parse(request.content))
    thinking = {"type": "adaptive", **object_at(body, "thinking")}
    is_signed = requests.is_signed(request.headers, request.url.query.decode("latin-1"))
    if is_signed or thinking["type"] not in ("adaptive", "enabled") or "block_binding" in thinking:
        return None
    changed = {**body, "thinking": {**thinking, "block_binding": {"prefix_mismatch_behavior": "drop_block"}}}
    betas = ",".join(dict.fromkeys([*request.headers.get_list("anthropic-beta", split_commas=True), _THINKING_BETA]))
    headers = without(request.headers, b"anthropic-beta", b"content-length", b"transfer-encoding")
    headers.append((b"anthropic-beta", betas.encode()))
    content = requests.encode(changed)
    return http.Request("POST", request.url, headers=headers, content=content, extensions=request.extensions)


# ------------------------------------------------------------------ room in the history


@dataclass
class _Sizes:
    """The sizes of one attempt's responses. The store's lock guards them."""

    largest: dict[tuple[str, str], int] = field(default_factory=dict)  # by path and model
    expected: dict[Flag, int] = field(default_factory=dict)  # of the embeddings in flight, by the flag of their end


_sizes = WeakKeyDictionary[Execution, _Sizes]()


class _Room:
    """Lets a call be sent only if the history has room for its response, which would otherwise be paid for and lost.

    A request for embeddings shows the size of its response. Any other call is taken to need as much as the largest
    response of its model so far, which covers images and audio too.
    """

    def __init__(self, call: DurableCall, api: Api, path: str, body: Json) -> None:
        self._call = call
        self._sizes = _sizes.setdefault(call.execution, _Sizes())
        self._key = (path, text_at(body, "model"))
        self._vector_bytes = 0
        if api.endswith("embeddings"):
            is_base64 = body.get("encoding_format") == "base64"
            self._vector_bytes = count_numbers(body) * (_BYTES_PER_BASE64_NUMBER if is_base64 else _BYTES_PER_NUMBER)

    def note(self, record: Record) -> None:
        """Note the size of the response, whether live or replayed."""
        with self._call.store.lock:
            self._sizes.largest[self._key] = max(self._sizes.largest.get(self._key, 0), record.size)

    @asynccontextmanager
    async def reserved(self) -> AsyncIterator[None]:
        """Surround a live call. Raises Interrupted, and fails the job, if its response may not fit."""
        call = self._call
        ended = Flag()
        while (ahead := self._reserve(ended)) is not None:
            await call.wait(ahead)
            if call.execution.job.has_ended:
                raise call.interrupt()
        try:
            yield
        finally:
            with call.store.lock:
                self._sizes.expected.pop(ended, None)
            ended.set()

    def _reserve(self, ended: Flag) -> Flag | None:
        """Take the room, or return the end of a call in flight, whose response may be smaller than expected."""
        store = self._call.store
        expected = self._sizes.expected
        with store.lock:
            size = self._vector_bytes or max(RESPONSE_BYTES_MIN, self._sizes.largest.get(self._key, 0))
            if store.has_room(size + sum(expected.values())):
                if self._vector_bytes:
                    expected[ended] = size
                return None
            if store.has_room(size):  # a call that blocks their event loop cannot wait for the others
                return None if self._call.blocking and in_a_loop() else next(reversed(expected))
            need = f"the response to a model call can take {size} more, so that call was not sent"
            error = _vectors_error(size) if self._vector_bytes else store.full_error(need)
        raise self._call.interrupt(error)


def _vectors_error(size: int) -> NonRetryableError:
    return NonRetryableError(
        f"a request for embeddings was not sent, because its response can take {size} bytes, which do not fit into the "
        "rest of the job's history of 16 MiB. Move it into a @runstate.step that stores the vectors and returns their "
        "IDs. A history does not keep the embeddings of a step."
    )


# ------------------------------------------------------------------ the body that the caller reads


def _queued_body(http: Any, call: DurableCall, items: Any, on_close: OnClose | None = None) -> Any:
    """Return a stream of the library `http` that reads a queue of items."""
    if call.blocking:
        return derive(_SyncStream, http.SyncByteStream)(call, items, on_close)
    return derive(_AsyncStream, http.AsyncByteStream)(call, items, on_close)


class _Items:
    """A queue that is already complete."""

    def __init__(self, items: list[Any]) -> None:
        self.get = iter(items).__next__


class _Stream:
    """A body that comes from a queue. Reading it can interrupt the attempt."""

    def __init__(self, call: DurableCall, items: Any, on_close: OnClose | None) -> None:
        self._call = call
        self._items = items
        self._on_close = on_close
        self._read_at = clock.monotonic()
        self._has_begun = False

    def is_unread(self) -> bool:
        """Return whether its caller has left items in the queue for a while, without closing it."""
        is_stale = clock.monotonic() >= self._read_at + UNREAD_SECONDS
        return is_stale and self._on_close is not None and not self._items.empty()

    def close(self) -> None:
        on_close = self._on_close
        self._on_close = None
        if on_close is not None:
            on_close()

    async def _next(self) -> bytes | None:
        """Return the next chunk. Only the first needs the guard, because a live stream counts as running anyway."""
        try:
            item = await (self._get() if self._has_begun else self._call.guard(self._get()))
        except asyncio.CancelledError as error:
            if not self._has_begun:
                raise
            item = error
        self._has_begun = True
        return item if isinstance(item, bytes) else await self._call.guard(self._follow(item))

    async def _get(self) -> Item:
        self._read_at = math.inf
        item: Item = await self._items.get() if isinstance(self._items, asyncio.Queue) else self._items.get()
        self._read_at = clock.monotonic()
        self._call.routine.active_at = self._read_at
        return item

    async def _follow(self, item: Item) -> bytes | None:
        """Raise an error, or else pass the waits before the next chunk."""
        while callable(item):
            await item()
            item = await self._get()
        if isinstance(item, BaseException):
            raise item
        return item


class _SyncStream(_Stream):
    def __iter__(self) -> Iterator[bytes]:
        while (chunk := run_blocking(self._next())) is not None:
            yield chunk


class _AsyncStream(_Stream):
    async def __aiter__(self) -> AsyncIterator[bytes]:
        while (chunk := await self._next()) is not None:
            yield chunk

    async def aclose(self) -> None:
        self.close()
