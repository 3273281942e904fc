"""HTTP transports that meter each request of a provider's client.

They work with httpx2 and with httpx, which have the same interface but distinct classes. Neither is a dependency of the
SDK, so the classes here get their base class from the library in use (`derive`).
"""

from __future__ import annotations

from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from runstate.durable.engine.calls import run_blocking
from runstate.durable.state.routines import ROUTINE, Execution
from runstate.llm import requests
from runstate.llm.adapters.background import retrieval_of
from runstate.llm.adapters.bodies import AsyncBody, SyncBody, derive, with_body
from runstate.llm.adapters.exchanges import Exchange
from runstate.llm.adapters.metering import WEBSOCKETS, Metering
from runstate.llm.adapters.other_libraries import is_handshake
from runstate.llm.adapters.recording.embeddings import EmbeddingCall, is_step_embedding
from runstate.llm.adapters.recording.replay import RecordedCall
from runstate.llm.adapters.recording.request_identity import EarlierRequests, identify
from runstate.llm.formats.fields import object_at, parse
from runstate.llm.formats.media import is_media_path, read_request
from runstate.llm.nesting import is_in_block, is_instrumented_by, sending_for
from runstate.llm.paid import is_paid_post
from runstate.llm.readers import reader_for
from runstate.llm.refusals import before_sending
from runstate.llm.unrecorded import require_step
from runstate.runs.owners import check_job, warn_if_late, warn_if_unrecorded

_earlier = WeakKeyDictionary[Execution, EarlierRequests]()


def _may_be_metered(request: Any) -> bool:
    """Return whether the meter needs the body of a request. Others, such as uploads, are never buffered."""
    return request.method == "POST" and requests.api_of(request.url.path) is not None


def _is_media(request: Any) -> bool:
    """Return whether a request is for an image or for audio, and no `Meter.call` block charges it."""
    return request.method == "POST" and is_media_path(request.url.path) and not is_in_block()


class _Transport:
    def __init__(self, http: Any, metering: Metering, inner: Any, *, is_instrumented: bool = False) -> None:
        self._http = http
        self._metering = metering
        self._inner = inner
        self._is_instrumented = is_instrumented

    def _recorded(self, request: Any, *, blocking: bool) -> RecordedCall | EmbeddingCall | None:
        """Return the call that a durable job records, for a request whose body has been read."""
        what = f"a call of {self._metering.account.label}"
        with before_sending():
            check_job(what)
        warn_if_unrecorded(what)
        if (routine := ROUTINE.get()) is None or (api := requests.api_of(request.url.path, request.content)) is None:
            return None
        if not self._metering.records:
            return None
        warn_if_late(routine.execution)
        earlier = _earlier.get(routine.execution) or _earlier.setdefault(routine.execution, EarlierRequests())
        body = earlier.parser.parse(request.content)
        identity = identify(api, request.url.path, body, earlier)
        prepare = partial(Exchange, self._http, self._metering, api)
        if is_step_embedding(routine, identity):
            return EmbeddingCall(routine, self._http, identity, partial(prepare, request, body), blocking=blocking)
        return RecordedCall(routine, self._http, identity, request, body, prepare, blocking=blocking)

    def _note_unrecorded(self, request: Any) -> None:
        url = request.url
        if ROUTINE.get() is None or not (effect := requests.effect_of(request.method, url.path)):
            return
        alternative = "" if self._metering.records else "pass its server's URL to instrument()"
        if request.method == "POST" and is_paid_post(url.host, url.path):
            require_step(self._metering.account, effect, alternative)
        else:
            self._metering.account.warn_if_unrecorded(effect, alternative)

    def _exchange(self, request: Any) -> Exchange | None:
        url = request.url
        with before_sending():
            if request.method != "POST":
                if is_handshake(request.headers) and not is_in_block():
                    self._metering.report_missed(url.netloc.decode(), *WEBSOCKETS, is_paid=True)
                return None
            if _is_media(request):
                content_type = request.headers.get("content-type", "")
                if media := read_request(url.path, request.content, content_type, requests.deployment_of(url.path)):
                    return Exchange(self._http, self._metering, media.api, request, media.fields, media)
            content = request.content if _may_be_metered(request) else None
            api = self._metering.api_of(url.host, url.path, content)
            if api is None:
                return None
            return Exchange(self._http, self._metering, api, request, object_at(parse(request.content)))

    def _watch(self, request: Any, response: Any, stream_class: Any) -> Any:
        """Return the response to a request that is not metered. If it is a retrieval, its body corrects a charge."""
        address = f"{request.url.scheme}://{request.url.host}{request.url.path}"
        retrieval = retrieval_of(self._metering.account, request.method, address)
        if retrieval is None or not response.is_success:
            return response
        streams = request.url.params.get("stream") == "true"
        reader = reader_for(retrieval.api, response.headers.get("content-type", ""), streams=streams, hide_usage=False)
        return with_body(self._http, request, response, stream_class(response, reader, retrieval))


class MeteredTransport(_Transport):
    """Meters the requests that pass to a synchronous transport."""

    def handle_request(self, request: Any) -> Any:
        """Wait for capacity and send the request, unless a durable job has its response."""
        if is_instrumented_by(self._metering.account):
            return self._inner.handle_request(request)
        if _may_be_metered(request):
            request.read()
            if (recorded := self._recorded(request, blocking=True)) is not None:
                return run_blocking(recorded.run(self._send))
        elif _is_media(request):
            request.read()
        self._note_unrecorded(request)
        if (exchange := self._exchange(request)) is not None:
            return self._send(exchange)
        return self._watch(request, self._forward(request), derive(SyncBody, self._http.SyncByteStream))

    def _send(self, exchange: Exchange) -> Any:
        with before_sending():
            exchange.ticket.acquire()
        try:
            response = self._forward(exchange.request)
            if exchange.may_reject_change(response) and exchange.undo_change(response.read()):
                response = self._forward(exchange.request)
            if exchange.needs_body(response):
                return exchange.observe(response, derive(SyncBody, self._http.SyncByteStream))
            exchange.note_status(response)
            if response.status_code == 429:
                exchange.note_status(response, response.read())
        except BaseException as error:
            exchange.note_error(error)
            exchange.ticket.settle()
            raise
        try:
            exchange.ticket.settle()
        except BaseException:
            response.close()
            raise
        return response

    def _forward(self, request: Any) -> Any:
        with sending_for(self._metering.account, is_instrumented=self._is_instrumented):
            return self._inner.handle_request(request)

    def close(self) -> None:
        """Close the wrapped transport."""
        self._inner.close()


class AsyncMeteredTransport(_Transport):
    """Meters the requests that pass to an async transport."""

    async def handle_async_request(self, request: Any) -> Any:
        """Wait for capacity and send the request, unless a durable job has its response."""
        if is_instrumented_by(self._metering.account):
            return await self._inner.handle_async_request(request)
        if _may_be_metered(request):
            await request.aread()
            if (recorded := self._recorded(request, blocking=False)) is not None:
                return await recorded.run(self._send)
        elif _is_media(request):
            await request.aread()
        self._note_unrecorded(request)
        if (exchange := self._exchange(request)) is not None:
            return await self._send(exchange)
        response = await self._forward(request)
        return self._watch(request, response, derive(AsyncBody, self._http.AsyncByteStream))

    async def _send(self, exchange: Exchange) -> Any:
        with before_sending():
            await exchange.ticket.aacquire()
        try:
            response = await self._forward(exchange.request)
            if exchange.may_reject_change(response) and exchange.undo_change(await response.aread()):
                response = await self._forward(exchange.request)
            if exchange.needs_body(response):
                return exchange.observe(response, derive(AsyncBody, self._http.AsyncByteStream))
            exchange.note_status(response)
            if response.status_code == 429:
                exchange.note_status(response, await response.aread())
        except BaseException as error:
            exchange.note_error(error)
            await exchange.ticket.asettle()
            raise
        try:
            await exchange.ticket.asettle()
        except BaseException:
            await response.aclose()
            raise
        return response

    async def _forward(self, request: Any) -> Any:
        with sending_for(self._metering.account, is_instrumented=self._is_instrumented):
            return await self._inner.handle_async_request(request)

    async def aclose(self) -> None:
        """Close the wrapped transport."""
        await self._inner.aclose()
