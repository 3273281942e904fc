"""Meter a boto3 client of Bedrock, which does not use httpx.

By default, hooks on botocore's events meter each request. With `record=True`, the signed request passes through the
meter's transport instead, which records it in a durable job.
"""

from __future__ import annotations

import importlib
import io
import weakref
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote, urlsplit

from runstate._core.runtime import clock
from runstate.errors import ConfigError
from runstate.llm.accounts.accounting import Ticket
from runstate.llm.adapters.bodies import derive
from runstate.llm.adapters.clients import library_of
from runstate.llm.adapters.exchanges import MeteredTransport, Metering
from runstate.llm.adapters.other_libraries import expect_attached_request
from runstate.llm.formats import FORMATS
from runstate.llm.formats.base import Format
from runstate.llm.formats.fields import at, object_at, parse
from runstate.llm.formats.rate_limits import rate_limited
from runstate.llm.refusals import before_sending
from runstate.llm.usage import NOT_SENT, REJECTED, UNKNOWN

_SERVICE = "bedrock-runtime"
_NOT_SENT = ("EndpointConnectionError", "ConnectTimeoutError", "ProxyConnectionError")

# For each client, the IDs of its meters, and whether each records.
_attached: weakref.WeakKeyDictionary[Any, set[tuple[int, bool]]] = weakref.WeakKeyDictionary()


def attach(metering: Metering, client: Any, *, record: bool) -> None:
    """Meter each request of a client's calls. Raises ConfigError if it is not a boto3 client of Bedrock."""
    model = getattr(getattr(client, "meta", None), "service_model", None)
    if getattr(model, "service_name", None) != _SERVICE or hasattr(client, "__aenter__"):
        raise ConfigError(f"attach: needs a synchronous boto3.client({_SERVICE!r}), not {client!r:.80}")
    meters = _attached.get(client, set()) | {(id(metering), record)}
    if len(meters) > 1 and any(records for _, records in meters):
        raise ConfigError(
            "attach: a client with record=True can be attached in no other way, or its replayed calls would be "
            "charged. Attach one meter, and pass that any further budgets=."
        )
    if record:
        sender = _RecordingSender(metering, client)
        client.meta.events.register_last(f"before-send.{_SERVICE}", sender.send, unique_id="runstate-record")
    else:
        _register(_Hooks(metering), client.meta.events)
    _attached[client] = meters


def _never_connected(error: Exception) -> bool:
    """Return whether an error of botocore shows that the provider got no request."""
    errors = importlib.import_module("botocore.exceptions")
    return isinstance(error, tuple(getattr(errors, name) for name in _NOT_SENT))


# ------------------------------------------------------------------ hooks


def _register(hooks: _Hooks, events: Any) -> None:
    for register, event, hook in (
        (events.register_first, "request-created", hooks.acquire),  # before the signature, which expires
        (events.register_last, "request-created", hooks.note_sending),
        (events.register, "response-received", hooks.read_response),
        (events.register, "after-call-error", hooks.settle),
    ):
        register(f"{event}.{_SERVICE}", hook, unique_id=f"{hooks.key}-{hook.__name__}")


class _Exchange:
    """One metered request. Garbage collection settles one that was aborted or dropped."""

    def __init__(self, ticket: Ticket, api_format: Format) -> None:
        self.ticket = ticket
        self.format = api_format
        weakref.finalize(self, ticket.abandon)


class _Hooks:
    """Keeps the current exchange in the context that botocore passes to the events of one call."""

    def __init__(self, metering: Metering) -> None:
        self.key = f"runstate-{id(metering)}"
        self._metering = metering

    def acquire(self, request: Any, **_: Any) -> None:
        if request.method != "POST":
            return
        url = urlsplit(request.url)
        content = request.body or b""
        if hasattr(content, "read"):
            content = request.data = content.read()
        with before_sending():
            api = self._metering.api_of(url.netloc, unquote(url.path), content)
        if api is None:
            return
        self._metering.account.require_step("a call of a boto3 client", "pass record=True to meter.attach")
        with before_sending():
            headers = {name.lower(): value for name, value in request.headers.items()}
            ticket = self._metering.ticket(api, request.url, object_at(parse(content)), content, headers)
            ticket.acquire()
        ticket.outcome = NOT_SENT  # signing can fail
        request.context[self.key] = _Exchange(ticket, FORMATS[api])

    def note_sending(self, request: Any, **_: Any) -> None:
        expect_attached_request(request.url)
        if exchange := request.context.get(self.key):
            exchange.ticket.outcome = UNKNOWN

    def read_response(
        self, context: dict[str, Any], response_dict: Any, parsed_response: Any, exception: Exception | None, **_: Any
    ) -> None:
        exchange = context.get(self.key)
        if exchange is None:
            return
        ticket = exchange.ticket
        if exception is not None:
            if _never_connected(exception):
                ticket.outcome = NOT_SENT
        elif response_dict["status_code"] >= 300:
            headers = {name.lower(): value for name, value in response_dict["headers"].items()}
            ticket.outcome = rate_limited(headers, b"") if response_dict["status_code"] == 429 else REJECTED
        else:
            field = "stream" if "stream" in parsed_response else "body"
            body = parsed_response.get(field)
            if body is not None and not hasattr(body, "read"):
                parsed_response[field] = _EventStream(body, context.pop(self.key))
                return
            if body is not None:
                content = body.read()
                parsed_response[field] = type(body)(io.BytesIO(content), len(content))
            response = object_at(parse(response_dict["body"] if body is None else content))
            ticket.end_response(exchange.format.read(response) or UNKNOWN)
        self.settle(context)

    def settle(self, context: dict[str, Any], **_: Any) -> None:
        if exchange := context.pop(self.key, None):
            exchange.ticket.settle()


class _EventStream:
    """Passes on the events of botocore's `EventStream`, and settles their call however they end."""

    def __init__(self, events: Any, exchange: _Exchange) -> None:
        self._events = events
        self._exchange = exchange
        self._stream = exchange.format.stream(exchange.format.read)
        exchange.ticket.partial = self._stream.partial
        exchange.ticket.idle_since = clock.monotonic()

    def __iter__(self) -> Iterator[Any]:
        ticket = self._exchange.ticket
        waiting = []
        ticket.idle_since = None
        try:
            for event in self._events:
                role = self._stream.add(_typed(event))
                ticket.outcome = self._stream.outcome
                if self._stream.done:
                    ticket.end_response(self._stream.outcome)
                    ticket.settle()
                waiting.append(event)
                while waiting and role != "wait":
                    ticket.idle_since = clock.monotonic()
                    yield waiting.pop(0)
                    ticket.idle_since = None
            ticket.end_response(self._stream.outcome)
        except Exception as error:
            if not self._stream.done and (code := at(getattr(error, "response", None), "Error", "Code")):
                self._stream.add({"type": "error", "error": {"type": code}})
                ticket.outcome = self._stream.outcome
            ticket.settle()
            yield from waiting
            raise
        ticket.settle()
        yield from waiting

    def close(self) -> None:
        """Close the connection, and charge what is known."""
        try:
            self._events.close()
        finally:
            self._exchange.ticket.settle()


def _typed(event: dict[str, Any]) -> dict[str, Any]:
    """Return an event as `readers.FrameReader` would."""
    kind = next(iter(event))
    return object_at(parse(event[kind].get("bytes", b""))) if kind == "chunk" else {**event[kind], "type": kind}


# ------------------------------------------------------------------ record=True


class _RecordingSender:
    """Translates between botocore and the meter's transport, on both sides of that."""

    def __init__(self, metering: Metering, client: Any) -> None:
        # Only the client's own session has its proxies, certificates and timeouts.
        self._session: Any = getattr(getattr(client, "_endpoint", None), "http_session", None)
        if self._session is None:
            raise ConfigError("attach: record=True cannot find the connections of this client; install boto3 1.45")
        self._http = library_of(None, sync=True)
        self._aws = importlib.import_module("botocore.awsrequest")
        self._metered = MeteredTransport(self._http, metering, self)

    def send(self, request: Any, **_: Any) -> Any:
        """Handle the event `before-send`, whose result botocore takes as the response."""
        content = request.body.read() if hasattr(request.body, "read") else request.body
        outgoing = self._http.Request(
            request.method, request.url, headers=dict(request.headers), content=content, extensions={"aws": request}
        )
        reply = self._metered.handle_request(outgoing)
        if "eventstream" not in reply.headers.get("content-type", ""):
            reply.read()
        return self._aws.AWSResponse(request.url, reply.status_code, dict(reply.headers), _RawResponse(reply))

    def handle_request(self, outgoing: Any) -> Any:
        """Send a request that the meter has admitted."""
        original = outgoing.extensions["aws"]
        request = self._aws.AWSPreparedRequest(
            original.method,
            original.url,
            self._aws.HeadersDict(outgoing.headers),
            outgoing.content,
            original.stream_output,
        )
        try:
            reply = self._session.send(request)
        except Exception as error:
            if _never_connected(error):
                with before_sending():
                    raise
            raise
        if request.stream_output:
            body = derive(_Download, self._http.SyncByteStream)(reply.raw, reply.headers.get("content-length"))
        else:
            body = self._http.ByteStream(reply.content)
        return self._http.Response(reply.status_code, headers=dict(reply.headers), stream=body)


class _Download:
    """A urllib3 response as the body of an httpx one."""

    def __init__(self, raw: Any, length: str | None) -> None:
        self._raw = raw
        self._length = length

    def __iter__(self) -> Iterator[bytes]:
        yield from self._raw.stream()
        # botocore turns urllib3's check off, and its own check does not see this body.
        if self._length is not None and self._raw.tell() < int(self._length):
            errors = importlib.import_module("botocore.exceptions")
            raise errors.IncompleteReadError(actual_bytes=self._raw.tell(), expected_bytes=int(self._length))

    def close(self) -> None:
        self._raw.close()


class _RawResponse(io.BytesIO):
    """An httpx response with the methods that botocore calls on a urllib3 one."""

    def __init__(self, reply: Any) -> None:
        super().__init__(reply.content if reply.is_closed else b"")
        self._reply = reply

    def stream(self) -> Any:
        return self._reply.iter_bytes()

    def close(self) -> None:
        self._reply.close()
