"""aiohttp's HTTP server protocol, configured with our limits and error reporting.

By default aiohttp quotes a malformed line in its response and in its log. That line may contain an API key.
"""

import asyncio
import logging
import re
from collections.abc import Awaitable
from typing import Any, Protocol

from aiohttp import web

from runstate_api.core import limits
from runstate_api.core.error_mapping import detach
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError

# The words with which a parser message starts. Quoted input follows a colon, or has other characters.
_DESCRIPTION = re.compile(r"([A-Z][A-Za-z-]* [A-Za-z '`/,.-]+)(?::|$)")


def _omit_exception_text(record: logging.LogRecord) -> bool:
    if record.exc_info:
        record.msg, record.exc_info = f"{record.msg} ({type(record.exc_info[1]).__name__})", None
    return True


_log = logging.getLogger("runstate.http.aiohttp")
_log.addFilter(_omit_exception_text)


class ProtocolOwner(Protocol):
    """What `HttpProtocol` needs of the connection that owns it."""

    @property
    def lost(self) -> bool: ...

    async def serve(self, request: web.BaseRequest) -> web.StreamResponse: ...

    def reject(self, error: Exception) -> None: ...

    def close_without_response(self) -> web.StreamResponse: ...


def make_server() -> web.Server:
    """Create the aiohttp server that the connections of one listening socket share."""
    default_factory = web.Server(_dispatch).request_factory

    def make_request(message: Any, payload: Any, protocol: Any, *others: Any) -> web.BaseRequest:
        try:
            return default_factory(message, payload, protocol, *others)
        except ValueError:  # invalid IDNA in an absolute URL; uncaught, it leaves the connection open and unserved
            protocol.owner.reject(_malformed("the host in its URL is invalid"))
        del others  # they include the task, which keeps this frame in its exception
        raise asyncio.CancelledError  # ends aiohttp's task for this connection

    return web.Server(_dispatch, request_factory=make_request)


def _dispatch(request: web.BaseRequest) -> Awaitable[web.StreamResponse]:
    protocol = request.protocol
    assert isinstance(protocol, HttpProtocol)
    return protocol.owner.serve(request)


class HttpProtocol(web.RequestHandler):
    """The HTTP protocol of one connection. `owner` serves its requests and reports its errors."""

    __slots__ = ("owner",)

    def __init__(self, server: web.Server, owner: ProtocolOwner) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            logger=_log,
            access_log=None,  # type: ignore[arg-type]  # documented, but missing from the annotation
            auto_decompress=False,
            keepalive_timeout=limits.IDLE_SECONDS,
            lingering_time=limits.LINGER_SECONDS,
            max_line_size=limits.LINE_BYTES,
            max_field_size=limits.HEADER_BYTES,
            max_headers=limits.HEADERS,
            read_bufsize=limits.BODY_BYTES_FREE // 2,  # aiohttp pauses reading at twice this size
        )
        self.owner = owner

    def connection_lost(self, exc: BaseException | None) -> None:
        """Also discard the queued requests and parser errors, which refer to this object."""
        super().connection_lost(exc)
        while self._messages:
            detach(getattr(self._messages.pop()[0], "exc", None))

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Report malformed HTTP or an exception of the handler, and end the connection."""
        if status == 400:
            self.owner.reject(_malformed(_describe(message or "")))
        elif isinstance(exc, Exception) and not self.owner.lost:
            self.owner.reject(exc)
        detach(exc)
        return self.owner.close_without_response()


def _malformed(reason: str) -> ApiError:
    return ApiError(VALIDATION_FAILED, f"request: is not valid HTTP: {reason}")


def _describe(message: str) -> str:
    """Reduce a parser message to a description that does not quote the request."""
    if message.startswith("Got more than"):
        return f"the request line or a header has more than {min(limits.LINE_BYTES, limits.HEADER_BYTES)} bytes"
    described = _DESCRIPTION.match(message)
    return described[1] if described else "failed to parse it"
