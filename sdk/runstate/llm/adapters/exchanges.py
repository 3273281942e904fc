"""The parts of one metered HTTP request that need no I/O, shared by the sync and async transports."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from runstate._core.runtime import clock
from runstate.errors import ConfigError
from runstate.llm import requests
from runstate.llm.adapters.bodies import with_body, without
from runstate.llm.adapters.metering import Metering
from runstate.llm.formats import rate_limits
from runstate.llm.formats.fields import Json
from runstate.llm.formats.media import MediaRequest
from runstate.llm.readers import BodyReader, reader_for
from runstate.llm.refusals import was_not_sent
from runstate.llm.usage import NOT_SENT, REJECTED, UNKNOWN, Api, Outcome

SIGNED_TIMEOUT_MS = 240_000  # AWS rejects a signature after five minutes

_NOT_SENT = ("ConnectError", "ConnectTimeout", "PoolTimeout", "ProxyError", "UnsupportedProtocol", "LocalProtocolError")
_FRAMING = (b"content-length", b"transfer-encoding")


class Exchange:
    """One request to the provider, with its ticket.

    Attributes:
        on_event: If set, it gets the events of a successful response, as `BodyReader.on_event` does.
        reader: The reader of that response.
    """

    reader: BodyReader

    def __init__(
        self, http: Any, metering: Metering, api: Api, request: Any, body: Json, media: MediaRequest | None = None
    ) -> None:
        """`body` is the request's parsed content. Raises ConfigError."""
        if not body:
            raise ConfigError(
                f"{metering.account.label}: failed to read the body of POST {request.url.path}, so it was not sent; "
                "send an uncompressed JSON object"
            )
        if media is None:
            self.ticket = metering.ticket(api, str(request.url), body, request.content, request.headers)
        else:
            self.ticket = metering.media_ticket(media, str(request.url), request.headers)
        self._known = Outcome(media.ceiling) if media is not None and media.is_exact else None
        self.request = request
        self._original = request
        self._metering = metering
        self.on_event: Callable[[Json], None] | None = None
        self._http = http
        self._api = api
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
            self.request = http.Request(
                "POST", request.url, headers=headers, content=content, extensions=request.extensions
            )

    def may_reject_change(self, response: Any) -> bool:
        """Return whether the meter has changed the request, and the server has found it invalid."""
        return self._hide_usage and response.status_code in (400, 422)

    def undo_change(self, rejection: bytes) -> bool:
        """If the change has caused this rejection, report that, and return whether to send the original `request`."""
        if not requests.rejects_stream_usage(rejection):
            return False
        is_refused = self._metering.refuse_unmetered
        outcome = 'fails under unmetered="error"' if is_refused else "is sent again without it"
        message = (
            f"{self.ticket.demand.server} rejects `stream_options`, which the meter adds to learn a stream's usage, so "
            f"each such stream {outcome}. To send only the original request, pass stream_usage=False."
        )
        self._metering.account.warn_once(message, message)
        if not is_refused:
            self.request = self._original
            self._hide_usage = False
        return not is_refused

    def note_error(self, error: BaseException) -> None:
        """`error` comes from the wrapped transport, which may be another meter's."""
        if was_not_sent(error) or isinstance(error, tuple(getattr(self._http, name) for name in _NOT_SENT)):
            self.ticket.outcome = NOT_SENT

    def needs_body(self, response: Any) -> bool:
        """Return whether the response's body decides the charge. Otherwise its status does."""
        return response.is_success and self._known is None

    def note_status(self, response: Any, content: bytes = b"") -> None:
        if response.is_success and self._known is not None:
            self.ticket.outcome = self._known
        elif response.status_code == 429:
            self.ticket.outcome = rate_limits.rate_limited(response.headers, content)
        else:  # a 303 says that the work was done, and that its result is elsewhere
            self.ticket.outcome = UNKNOWN if response.status_code == 303 else REJECTED

    def observe(self, response: Any, stream_class: Any) -> Any:
        """Return the response with a decompressed body that settles the ticket when it ends."""
        content_type = response.headers.get("content-type", "")
        streams = self._streams or self.request.url.params.get("alt") == "sse"
        self.reader = reader_for(self._api, content_type, streams=streams, hide_usage=self._hide_usage)
        self.reader.on_event = self.on_event
        self.ticket.pause_until = clock.monotonic() + (rate_limits.exhausted_seconds(response.headers) or 0)
        return with_body(self._http, self.request, response, stream_class(response, self.reader, self.ticket))
