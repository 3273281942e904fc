"""HTTP transports that meter each attempt of a provider's client.

They work with httpx2 and with httpx, which have the same interface but distinct classes. Neither is a dependency of the
SDK, so the classes here get their base class from the library in use (`derive`).
"""

from __future__ import annotations

from typing import Any

from runstate._operations.durable.calls import run_blocking
from runstate._operations.durable.scopes import SCOPE
from runstate._runtime import clock
from runstate.errors import ConfigError
from runstate.llm import requests
from runstate.llm.accounting import Ticket
from runstate.llm.adapters.background import retrieval_of
from runstate.llm.adapters.bodies import AsyncBody, SyncBody, derive, with_body, without
from runstate.llm.adapters.metering import Metering
from runstate.llm.adapters.replay import RecordedCall, is_left_out
from runstate.llm.adapters.request_identity import identify
from runstate.llm.formats import rate_limits
from runstate.llm.formats.fields import object_at, parse
from runstate.llm.readers import reader_for
from runstate.llm.refusals import before_sending, was_not_sent
from runstate.llm.usage import NOT_SENT, REJECTED, Api
from runstate.verbs import stray_threads

SIGNED_TIMEOUT_MS = 240_000  # AWS rejects a signature after five minutes

_NOT_SENT = ("ConnectError", "ConnectTimeout", "PoolTimeout", "ProxyError", "UnsupportedProtocol", "LocalProtocolError")
_FRAMING = (b"content-length", b"transfer-encoding")


def _may_be_metered(request: Any) -> bool:
    """Return whether the meter needs the body of a request. Others, such as uploads, are never buffered."""
    return request.method == "POST" and requests.api_of(request.url.path) is not None


class _Attempt:
    """The steps of one metered request that need no I/O, shared by the sync and async transports."""

    def __init__(self, http: Any, metering: Metering, api: Api, request: Any) -> None:
        body = object_at(parse(request.content))
        if not body:
            raise ConfigError(
                f"{metering.account.label}: failed to read the body of POST {request.url.path}, so it was not sent; "
                "send an uncompressed JSON object"
            )
        url = f"{request.url.scheme}://{request.url.host}{request.url.path}"
        self.ticket = metering.ticket(api, url, body, request.content, request.headers)
        self.request = request
        self._http, self._api, self._streams = http, api, bool(body.get("stream"))
        signed = requests.is_signed(request.headers, request.url.query.decode("latin-1"))
        if signed:
            self.ticket.timeout_ms = min(self.ticket.timeout_ms, SIGNED_TIMEOUT_MS)
        content = requests.with_stream_usage(api, body) if metering.stream_usage and not signed else None
        self._hide_usage = content is not None
        if metering.refuse_unmetered and content is None and requests.lacks_stream_usage(api, body):
            raise metering.refusal("the stream would not report its usage", "Set `stream_options.include_usage`")
        if content is not None:
            headers = without(request.headers, *_FRAMING)
            self.request = http.Request(
                "POST", request.url, headers=headers, content=content, extensions=request.extensions
            )

    def note_error(self, error: BaseException) -> None:
        """`error` comes from the wrapped transport, which may be another meter's."""
        if was_not_sent(error) or isinstance(error, tuple(getattr(self._http, name) for name in _NOT_SENT)):
            self.ticket.outcome = NOT_SENT

    def note_rejection(self, response: Any, content: bytes = b"") -> None:
        limited = response.status_code == 429
        self.ticket.outcome = rate_limits.rate_limited(response.headers, content) if limited else REJECTED

    def observe(self, response: Any, stream_class: Any) -> Any:
        """Return the response with a decompressed body that settles the ticket when it ends."""
        content_type = response.headers.get("content-type", "")
        streams = self._streams or self.request.url.params.get("alt") == "sse"
        reader = reader_for(self._api, content_type, streams=streams, hide_usage=self._hide_usage)
        self.ticket.pause_until = clock.monotonic() + (rate_limits.exhausted_seconds(response.headers) or 0)
        return with_body(self._http, self.request, response, stream_class(response, reader, self.ticket))


class _Transport:
    def __init__(self, http: Any, metering: Metering, inner: Any) -> None:
        self._http = http
        self._metering = metering
        self._inner = inner

    def _recorded(self, request: Any, *, blocking: bool) -> RecordedCall | None:
        """Return the call that a durable job records, for a request whose body has been read."""
        stray_threads.warn_if_unrecorded(f"a call of {self._metering.account.label}")
        if (scope := SCOPE.get()) is None or (api := requests.api_of(request.url.path, request.content)) is None:
            return None
        body = object_at(parse(request.content))
        identity = identify(api, request.url.path, body)
        if is_left_out(scope, identity):
            return None
        return RecordedCall(scope, self._http, identity, request, body, blocking=blocking)

    def _note_unrecorded(self, request: Any) -> None:
        if SCOPE.get() is not None and (effect := requests.effect_of(request.method, request.url.path)):
            self._metering.account.warn_if_unrecorded(effect)

    def _attempt(self, request: Any, tickets: list[Ticket]) -> _Attempt | None:
        if request.method != "POST":
            return None
        api = self._metering.api_of(request.url.path, request.content if _may_be_metered(request) else None)
        if api is None:
            return None
        attempt = _Attempt(self._http, self._metering, api, request)
        tickets.append(attempt.ticket)
        return attempt

    def _watch(self, request: Any, response: Any, stream_class: Any) -> Any:
        """Return the response to a request that is not metered. If it is a retrieval, its body corrects a charge."""
        retrieval = retrieval_of(self._metering.account, request.method, request.url.path)
        if retrieval is None or not response.is_success:
            return response
        streams = request.url.params.get("stream") == "true"
        reader = reader_for(retrieval.api, response.headers.get("content-type", ""), streams=streams, hide_usage=False)
        return with_body(self._http, request, response, stream_class(response, reader, retrieval))


class MeteredTransport(_Transport):
    """Meters the requests that pass to a synchronous transport."""

    def handle_request(self, request: Any) -> Any:
        """Wait for capacity and send the request, unless a durable job has its response."""
        if _may_be_metered(request):
            request.read()
            if (recorded := self._recorded(request, blocking=True)) is not None:
                return run_blocking(recorded.run(self._send))
        self._note_unrecorded(request)
        return self._send(request, [])

    def _send(self, request: Any, tickets: list[Ticket]) -> Any:
        with before_sending():
            attempt = self._attempt(request, tickets)
            if attempt is not None:
                attempt.ticket.acquire()
        body = derive(SyncBody, self._http.SyncByteStream)
        if attempt is None:
            return self._watch(request, self._inner.handle_request(request), body)
        try:
            response = self._inner.handle_request(attempt.request)
            if response.is_success:
                return attempt.observe(response, body)
            attempt.note_rejection(response)
            if response.status_code == 429:
                attempt.note_rejection(response, response.read())
        except BaseException as error:
            attempt.note_error(error)
            attempt.ticket.settle()
            raise
        try:
            attempt.ticket.settle()
        except BaseException:
            response.close()
            raise
        return response

    def close(self) -> None:
        """Close the wrapped transport."""
        self._inner.close()


class AsyncMeteredTransport(_Transport):
    """Meters the requests that pass to an async transport."""

    async def handle_async_request(self, request: Any) -> Any:
        """Wait for capacity and send the request, unless a durable job has its response."""
        if _may_be_metered(request):
            await request.aread()
            if (recorded := self._recorded(request, blocking=False)) is not None:
                return await recorded.run(self._send)
        self._note_unrecorded(request)
        return await self._send(request, [])

    async def _send(self, request: Any, tickets: list[Ticket]) -> Any:
        with before_sending():
            attempt = self._attempt(request, tickets)
            if attempt is not None:
                await attempt.ticket.aacquire()
        body = derive(AsyncBody, self._http.AsyncByteStream)
        if attempt is None:
            return self._watch(request, await self._inner.handle_async_request(request), body)
        try:
            response = await self._inner.handle_async_request(attempt.request)
            if response.is_success:
                return attempt.observe(response, body)
            attempt.note_rejection(response)
            if response.status_code == 429:
                attempt.note_rejection(response, await response.aread())
        except BaseException as error:
            attempt.note_error(error)
            await attempt.ticket.asettle()
            raise
        try:
            await attempt.ticket.asettle()
        except BaseException:
            await response.aclose()
            raise
        return response

    async def aclose(self) -> None:
        """Close the wrapped transport."""
        await self._inner.aclose()
