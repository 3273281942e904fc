"""The life of one HTTP call through a meter.

1. The transport sorts the request: a durable job records it, the meter charges it, or it only passes.
2. `Metering` measures it and gives it a ticket, or refuses it. The hooks for other libraries use that too.
3. `_Exchange` waits for the ticket's hold, sends the request, and leaves the settlement to the response's body.

The transports work with httpx2 and with httpx, which have the same interface but distinct classes. Neither is a
dependency of the SDK, so the transports get their base class from the library in use (`derive`).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal
from urllib.parse import unquote, urlsplit
from weakref import WeakKeyDictionary

from runstate._core.runtime import clock
from runstate.config.units import check_count
from runstate.durable.attempt import IDLE_METERS
from runstate.durable.engine.calls import run_blocking
from runstate.durable.state.routines import ROUTINE, Execution, failing_job
from runstate.errors import ConfigError
from runstate.llm import requests
from runstate.llm.accounts.accounting import Account, Ticket
from runstate.llm.accounts.pauses import credential_of
from runstate.llm.adapters.background import Retrieval, retrieval_of
from runstate.llm.adapters.bodies import AsyncBody, SyncBody, derive, with_body, without
from runstate.llm.adapters.other_libraries import is_handshake
from runstate.llm.adapters.recording.embeddings import EmbeddingCall, is_step_embedding
from runstate.llm.adapters.recording.recorded_form import EarlierRequests, identify
from runstate.llm.adapters.recording.replay import RecordedCall
from runstate.llm.formats import rate_limits
from runstate.llm.formats.fields import Json, object_at, parse
from runstate.llm.formats.media import MediaRequest, is_media_path, read_request
from runstate.llm.nesting import is_in_block, is_instrumented_by, sending_for
from runstate.llm.prices import remedy_for
from runstate.llm.readers import BodyReader, reader_for
from runstate.llm.refusals import before_sending, was_not_sent
from runstate.llm.usage import NOT_SENT, REJECTED, UNKNOWN, Api, Demand, Outcome
from runstate.runs.owners import check_job, warn_if_late, warn_if_unrecorded

Estimate = Callable[[Mapping[str, Any]], tuple[int, int]]

SIGNED_TIMEOUT_MS = 240_000  # AWS rejects a signature after five minutes
WEBSOCKETS = ("the meter cannot read a WebSocket", "Use the provider's HTTP API, or open the socket in meter.call(...)")

_NOT_SENT = ("ConnectError", "ConnectTimeout", "PoolTimeout", "ProxyError", "UnsupportedProtocol", "LocalProtocolError")
_FRAMING = (b"content-length", b"transfer-encoding")

_earlier = WeakKeyDictionary[Execution, EarlierRequests]()


class _Transport:
    """Meters the requests that pass to another transport. If it is `blocking`, its coroutines never suspend."""

    blocking: bool

    def __init__(self, http: Any, metering: Metering, inner: Any, *, is_instrumented: bool = False) -> None:
        self.http = http
        self.metering = metering
        self._inner = inner
        self._is_instrumented = is_instrumented

    async def _handle(self, request: Any) -> Any:
        """Wait for capacity and send the request, unless a durable job has its response."""
        if is_instrumented_by(self.metering.account):
            return await self._call_inner(request)
        if _may_be_metered(request):
            await self.read(request)
            if (recorded := self._recorded(request)) is not None:
                return await recorded.run()
        elif _is_media(request):
            await self.read(request)
        self._note_unrecorded(request)
        if (exchange := self._exchange(request)) is not None:
            return await exchange.send()
        return self._watch(request, await self.forward(request))

    def _recorded(self, request: Any) -> RecordedCall | EmbeddingCall | None:
        """Return the call that a durable job records, for a request whose body has been read."""
        what = f"a call of {self.metering.account.label}"
        with before_sending():
            check_job(what)
        warn_if_unrecorded(what)
        if (routine := ROUTINE.get()) is None or (api := requests.api_of(request.url.path, request.content)) is None:
            return None
        if not self.metering.records:
            return None
        warn_if_late(routine.execution)
        earlier = _earlier.get(routine.execution) or _earlier.setdefault(routine.execution, EarlierRequests())
        body = earlier.parser.parse(request.content)
        identity = identify(api, request.url.path, body, earlier)
        allows_bypass = self.metering.allows_bypass()  # now, because the call is sent outside its job's history

        def prepare(request: Any, body: Json) -> _Exchange:
            exchange = _Exchange(self, api, request, body)
            exchange.ticket.may_bypass_limits = allows_bypass
            return exchange

        if is_step_embedding(routine, identity):
            return EmbeddingCall(routine, self.http, identity, partial(prepare, request, body), blocking=self.blocking)
        return RecordedCall(routine, self.http, identity, request, body, prepare, blocking=self.blocking)

    def _note_unrecorded(self, request: Any) -> None:
        url = request.url
        if ROUTINE.get() is None or not (effect := requests.effect_of(request.method, url.path)):
            return
        alternative = "" if self.metering.records else "pass its server's URL to instrument()"
        if request.method == "POST" and requests.is_paid_post(url.host, url.path):
            self.metering.account.require_step(effect, alternative)
        else:
            self.metering.account.warn_if_unrecorded(effect, alternative)

    def _exchange(self, request: Any) -> _Exchange | None:
        """Return the exchange of a request that no history records, or None if it is not metered."""
        url = request.url
        with before_sending():
            if request.method != "POST":
                if is_handshake(request.headers) and not is_in_block():
                    self.metering.report_missed(url.netloc.decode(), *WEBSOCKETS, is_paid=True)
                return None
            if _is_media(request):
                content_type = request.headers.get("content-type", "")
                if media := read_request(url.path, request.content, content_type, requests.deployment_of(url.path)):
                    return _Exchange(self, media.api, request, media.fields, media)
            content = request.content if _may_be_metered(request) else None
            api = self.metering.api_of(url.host, url.path, content)
            if api is None:
                return None
            return _Exchange(self, api, request, object_at(parse(request.content)))

    def _watch(self, request: Any, response: Any) -> Any:
        """Return the response to a request that is not metered. If it is a retrieval, its body corrects a charge."""
        address = f"{request.url.scheme}://{request.url.host}{request.url.path}"
        retrieval = retrieval_of(self.metering.account, request.method, address)
        if retrieval is None or not response.is_success:
            return response
        streams = request.url.params.get("stream") == "true"
        reader = reader_for(retrieval.api, response.headers.get("content-type", ""), streams=streams, hide_usage=False)
        return self.observe(request, response, reader, retrieval)

    async def forward(self, request: Any) -> Any:
        """Send a request through the wrapped transport, where `Meter.instrument` leaves it alone."""
        with sending_for(self.metering.account, is_instrumented=self._is_instrumented):
            return await self._call_inner(request)

    async def _call_inner(self, request: Any) -> Any:
        return self._inner.handle_request(request) if self.blocking else await self._inner.handle_async_request(request)

    async def read(self, message: Any) -> bytes:
        """Return the whole body of a request or a response."""
        content: bytes = message.read() if self.blocking else await message.aread()
        return content

    def observe(self, request: Any, response: Any, reader: BodyReader, ticket: Ticket | Retrieval) -> Any:
        """Return the response with a decompressed body that settles the ticket when it ends."""
        http = self.http
        body_class = derive(SyncBody, http.SyncByteStream) if self.blocking else derive(AsyncBody, http.AsyncByteStream)
        return with_body(http, request, response, body_class(response, reader, ticket))


class MeteredTransport(_Transport):
    """Wraps a synchronous transport."""

    blocking = True

    def handle_request(self, request: Any) -> Any:
        return run_blocking(self._handle(request))

    def close(self) -> None:
        self._inner.close()


class AsyncMeteredTransport(_Transport):
    """Wraps an async transport."""

    blocking = False

    async def handle_async_request(self, request: Any) -> Any:
        return await self._handle(request)

    async def aclose(self) -> None:
        await self._inner.aclose()


def _may_be_metered(request: Any) -> bool:
    """Return whether the meter needs the body of a request. Others, such as uploads, are never buffered."""
    return request.method == "POST" and requests.api_of(request.url.path) is not None


def _is_media(request: Any) -> bool:
    """Return whether a request is for an image or for audio, and no `Meter.call` block charges it."""
    return request.method == "POST" and is_media_path(request.url.path) and not is_in_block()


@dataclass(frozen=True)
class Metering:
    """The options of a meter that concern HTTP requests.

    Attributes:
        unmetered: The option of `Meter`.
        strict: The option of `Meter.instrument`.
        records: False if the caller's history lacks the calls to the request's server, and so must not record this one.
    """

    account: Account
    estimate: Estimate | None
    stream_usage: bool
    unmetered: Literal["warn", "error"] | None
    strict: bool | None = None
    records: bool = True

    @property
    def refuse_unmetered(self) -> bool:
        return self.unmetered == "error"

    def api_of(self, host: str, path: str, content: bytes | None) -> Api | None:
        """Return the API of a POST, or None if it is not metered. If that may cost money, warn or raise ConfigError."""
        api = requests.api_of(path, content)
        if api is None and not is_in_block() and (endpoint := requests.paid_endpoint(host, path)):
            IDLE_METERS.clear()
            is_paid = requests.is_paid_post(host, path)
            remedy = requests.how_to_charge(path)
            if self.refuse_unmetered and not self.strict:
                raise self.refusal(f"POST {endpoint} is not metered", remedy)
            if self._refuses(is_paid=is_paid):
                self.report_missed(host, f"the meter cannot tell the cost of POST {endpoint}", remedy, is_paid=is_paid)
            message = f"POST {endpoint} is not metered, so its usage is not limited or charged. {remedy}."
            self.account.warn_once(endpoint, message)
        return api

    def ticket(self, api: Api, url: str, body: Json, content: bytes, headers: Mapping[str, str]) -> Ticket:
        """Return the ticket for a request. `content` is the encoded `body`. Raises ConfigError."""
        demand = _measure(api, url, body, content, headers)
        ticket = Ticket(self.account, demand, self._tokens(body))
        ticket.background = bool(body.get("background"))
        ticket.may_bypass_limits = self.allows_bypass()
        if self.refuse_unmetered:
            if ticket.background and not body.get("stream"):
                raise self.refusal("a background response reports its usage only if retrieved", "Remove `background`")
            self._check_prices(ticket)
        return ticket

    def media_ticket(self, media: MediaRequest, url: str, headers: Mapping[str, str]) -> Ticket:
        """Return the ticket for an image or for audio. Raises ConfigError."""
        demand = replace(_measure(media.api, url, media.fields, b"", headers), ceiling=media.ceiling)
        ticket = Ticket(self.account, demand)
        if self.refuse_unmetered:
            self._check_prices(ticket)
        return ticket

    def _check_prices(self, ticket: Ticket) -> None:
        if unpriced := ticket.unpriced():
            if not ticket.demand.model:
                raise self.refusal("the request names no model, so its price is unknown", "Add `model` to it")
            cause = f"{unpriced[0]!r} has no known price for model {ticket.demand.model!r}"
            raise self.refusal(cause, remedy_for(unpriced[0], ticket.demand.model) or "Remove it from the request")

    def report_missed(self, server: str, cause: str, remedy: str, *, is_paid: bool) -> None:
        """Warn of a model call that the meter cannot charge. If it refuses the call, also raise and fail the job."""
        IDLE_METERS.clear()
        is_refused = self._refuses(is_paid=is_paid)
        outcome = "are neither limited nor charged"
        if is_refused:
            outcome = "are refused under strict=True" if self.strict else "would bypass its limits and are refused"
        message = f"the model calls to {server} {outcome}, because {cause}. {remedy}."
        self.account.warn_once(message, message)  # a client may hide the error
        if is_refused:
            raise failing_job(f"{self.account.label}: {message}")

    def _refuses(self, *, is_paid: bool) -> bool:
        """Return whether to refuse a request that the meter cannot charge."""
        return self.strict or (is_paid and not self.allows_bypass() and self.account.has_budget())

    def allows_bypass(self) -> bool:
        """Return whether a request that evades a limit is sent, with a warning."""
        if self.strict is not None:
            return not self.strict
        if (routine := ROUTINE.get()) is not None and routine.execution.store.origin.has_uncharged_calls:
            return True  # the job finishes by the rules under which it began
        return self.unmetered == "warn"

    def refusal(self, cause: str, remedy: str) -> ConfigError:
        """Return the error for a request that `unmetered="error"` refuses."""
        label = self.account.label
        return ConfigError(f'{label}: {cause}, so the call was not sent. {remedy}, or pass unmetered="warn".')

    def _tokens(self, body: Json) -> tuple[int, int] | None:
        if self.estimate is None:
            return None
        try:
            inputs, outputs = self.estimate(json.loads(json.dumps(body)))  # later requests share the body's messages
        except Exception as error:
            raise ConfigError(
                f"estimate: failed with {type(error).__name__}: {error}; it must return (input_tokens, output_tokens)"
            ) from error
        return check_count(inputs, "estimate: input tokens", 0), check_count(outputs, "estimate: output tokens", 0)


def _measure(api: Api, url: str, body: Json, content: bytes, headers: Mapping[str, str]) -> Demand:
    parts = urlsplit(url)
    address = f"{parts.scheme}://{parts.hostname}{unquote(parts.path)}"
    demand = requests.measure(api, address, body, content, headers)
    return replace(demand, server=parts.netloc.rpartition("@")[2], credential=credential_of(headers, parts))


class _Exchange:
    """One request to the provider, with its ticket. `replay.Exchange` describes its public attributes."""

    reader: BodyReader

    def __init__(
        self, transport: _Transport, api: Api, request: Any, body: Json, media: MediaRequest | None = None
    ) -> None:
        """`body` is the request's parsed content. Raises ConfigError."""
        metering = transport.metering
        if not body:
            raise ConfigError(
                f"{metering.account.label}: failed to read the body of POST {request.url.path}, so it was not sent; "
                "send an uncompressed JSON object"
            )
        if media is None:
            self.ticket = metering.ticket(api, str(request.url), body, request.content, request.headers)
        else:
            self.ticket = metering.media_ticket(media, str(request.url), request.headers)
        self.request = request
        self.on_event: Callable[[Json], None] | None = None
        self._transport = transport
        self._api = api
        self._original = request
        self._known = Outcome(media.ceiling) if media is not None and media.is_exact else None  # that of a success
        self._streams = body.get("stream", "false") not in ("false", False, None)
        signed = requests.is_signed(request.headers, request.url.query.decode("latin-1"))
        if signed:
            self.ticket.timeout_ms = min(self.ticket.timeout_ms, SIGNED_TIMEOUT_MS)
        content = requests.with_stream_usage(api, body) if metering.stream_usage and not signed else None
        self._hide_usage = content is not None
        if metering.refuse_unmetered and content is None and requests.lacks_stream_usage(api, body):
            raise metering.refusal("the stream would not report its usage", "Set `stream_options.include_usage`")
        if content is not None:
            headers = without(request.headers, *_FRAMING)
            self.request = transport.http.Request(
                "POST", request.url, headers=headers, content=content, extensions=request.extensions
            )

    async def send(self) -> Any:
        """Wait for capacity, and send the request. Settle the ticket, unless the response's body decides the charge."""
        transport = self._transport
        with before_sending():
            await self._acquire()
        try:
            response = await self._respond()
            if response.is_success and self._known is None:
                return self._observe(response)
            self.ticket.outcome = self._outcome_of(response)  # which stands if the body of a 429 cannot be read
            if response.status_code == 429:
                self.ticket.outcome = self._outcome_of(response, await transport.read(response))
        except BaseException as error:
            # The error comes from the wrapped transport, which may be another meter's.
            if was_not_sent(error) or isinstance(error, tuple(getattr(transport.http, name) for name in _NOT_SENT)):
                self.ticket.outcome = NOT_SENT
            await self._settle()
            raise
        try:
            await self._settle()
        except BaseException:
            response.close() if transport.blocking else await response.aclose()
            raise
        return response

    async def _acquire(self) -> None:
        if self._transport.blocking:
            self.ticket.acquire()
        else:
            await self.ticket.aacquire()

    async def _respond(self) -> Any:
        """Send the request. If the server rejects what the meter has added, report that, and send the original."""
        transport = self._transport
        response = await transport.forward(self.request)
        if not self._hide_usage or response.status_code not in (400, 422):
            return response
        if not requests.rejects_stream_usage(await transport.read(response)):
            return response
        is_refused = transport.metering.refuse_unmetered
        outcome = 'fails under unmetered="error"' if is_refused else "is sent again without it"
        message = (
            f"{self.ticket.demand.server} rejects `stream_options`, which the meter adds to learn a stream's usage, so "
            f"each such stream {outcome}. To send only the original request, pass stream_usage=False."
        )
        transport.metering.account.warn_once(message, message)
        if is_refused:
            return response
        self.request = self._original
        self._hide_usage = False
        return await transport.forward(self.request)

    def _observe(self, response: Any) -> Any:
        """Return a successful response, whose body passes through a reader."""
        content_type = response.headers.get("content-type", "")
        streams = self._streams or self.request.url.params.get("alt") == "sse"
        self.reader = reader_for(self._api, content_type, streams=streams, hide_usage=self._hide_usage)
        self.reader.on_event = self.on_event
        self.ticket.pause_until = clock.monotonic() + (rate_limits.exhausted_seconds(response.headers) or 0)
        return self._transport.observe(self.request, response, self.reader, self.ticket)

    def _outcome_of(self, response: Any, content: bytes = b"") -> Outcome:
        """Return the outcome of a response whose status decides the charge."""
        if response.is_success and self._known is not None:
            return self._known
        if response.status_code == 429:
            return rate_limits.rate_limited(response.headers, content)
        # A 303 says that the work was done, and that its result is elsewhere.
        return UNKNOWN if response.status_code == 303 else REJECTED

    async def _settle(self) -> None:
        if self._transport.blocking:
            self.ticket.settle()
        else:
            await self.ticket.asettle()
