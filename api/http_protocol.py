"""aiohttp's HTTP server protocol, configured with our limits and error reporting.

By default aiohttp quotes a malformed line in its response and in its log. That line may contain an API key.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web

from api import limits
from statemachine.errors import VALIDATION_FAILED, Refused

# The words with which a parser message starts. Quoted input follows a colon, or has other characters.
_DESCRIPTION = re.compile(r"([A-Z][A-Za-z-]* [A-Za-z '`/,.-]+)(?::|$)")


def _omit_exception_text(record: logging.LogRecord) -> bool:
    if record.exc_info:
        record.msg, record.exc_info = f"{record.msg} ({type(record.exc_info[1]).__name__})", None
    return True


_log = logging.getLogger("runstate.http.aiohttp")
_log.addFilter(_omit_exception_text)


class HttpProtocol(web.RequestHandler):
    """The protocol of one connection.

    handler: serves a request, or raises ConnectionError to end the connection without a response.
    refuse: sends an error in the envelope and closes the connection.
    """

    __slots__ = ("_refuse",)

    def __init__(
        self, handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], refuse: Callable[[Exception], None]
    ) -> None:
        default_factory = web.Server(handler).request_factory

        def make_request(*arguments: Any) -> web.BaseRequest:
            try:
                return default_factory(*arguments)
            except ValueError:  # invalid IDNA in an absolute URL; uncaught, it leaves the connection open and unserved
                refuse(Refused(VALIDATION_FAILED, "request: is not valid HTTP: the host in its URL is invalid"))
                raise asyncio.CancelledError from None  # ends aiohttp's task for this connection

        super().__init__(
            web.Server(handler, request_factory=make_request),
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
        self._refuse = refuse

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: BaseException | None = None, message: str | None = None
    ) -> web.StreamResponse:
        """Report malformed HTTP or an exception of the handler, and end the connection."""
        if status == 400:
            self._refuse(Refused(VALIDATION_FAILED, f"request: is not valid HTTP: {_describe(message or '')}"))
        elif isinstance(exc, Exception) and not isinstance(exc, ConnectionError):
            self._refuse(exc)
        raise ConnectionAbortedError  # as the base method does when it must not send a response


def _describe(message: str) -> str:
    """Reduce a parser message to a description that does not quote the request."""
    if message.startswith("Got more than"):
        return f"the request line or a header has more than {min(limits.LINE_BYTES, limits.HEADER_BYTES)} bytes"
    described = _DESCRIPTION.match(message)
    return described[1] if described else "it cannot be read"
