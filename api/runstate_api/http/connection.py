"""Client connections: an asyncio protocol that delegates HTTP to aiohttp's server, and the set of open connections.

`Connection` adds what aiohttp lacks: the connection limit, the header timeout, the limits on unread responses and
pipelined bytes, and pause detection. It also notifies long polls when their client disconnects.
"""

import asyncio
import socket
import struct
import sys
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeAlias, cast

from aiohttp import web

from runstate_api.core import limits
from runstate_api.core.error_mapping import to_api_error
from runstate_api.http.connection_limits import ConnectionLimiter, address_of
from runstate_api.http.parse_pacer import ParsePacer, looks_like_renewal
from runstate_api.http.pause_detector import PauseDetector
from runstate_api.http.protocol import HttpProtocol, make_server
from runstate_api.http.read_ahead import ReadAhead
from runstate_api.http.response import RenderedResponse, Responder
from runstate_api.http.slow_clients import SlowClients
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError

_TCP_INFO = struct.Struct("52xI")  # Linux's `struct tcp_info`, up to `tcpi_last_data_recv`


class _Sent(web.StreamResponse):
    """A placeholder for a response that is already written. It tells aiohttp whether to keep the connection open."""

    def __init__(self, *, reuse: bool) -> None:
        super().__init__()
        self._reuse = reuse

    @property
    def keep_alive(self) -> bool:
        return self._reuse

    async def prepare(self, request: web.BaseRequest) -> None:
        pass

    async def write_eof(self, data: bytes = b"") -> None:
        pass


_SENT = {reuse: _Sent(reuse=reuse) for reuse in (False, True)}


class Connection(asyncio.Protocol):
    """One client connection.

    Attributes:
        address: The client's address, as the per-address limit counts it.
        authenticated: A request on this connection had a valid API key.
    """

    __slots__ = (
        "_all",
        "_head_deadline",
        "_head_timer",
        "_http",
        "_loop",
        "_optional",
        "_read_ahead",
        "_request",
        "_unparsed",
        "_watchers",
        "address",
        "authenticated",
        "transport",
    )

    def __init__(self, all_: Connections) -> None:
        self._all = all_
        self._loop = asyncio.get_running_loop()
        self._http: asyncio.Protocol | None = None
        self._request: web.BaseRequest | None = None  # in progress, or the last one of a closing connection
        self._head_deadline: float | None = None  # set from the first byte of a request until its handler starts
        self._head_timer: asyncio.TimerHandle | None = None
        self._read_ahead = ReadAhead()
        self._unparsed = b""  # the start of a request that waits for its turn; reading is paused meanwhile
        self._watchers: list[Callable[[], None]] = []
        self._optional = False
        self.transport: asyncio.Transport | None = None
        self.address = ""
        self.authenticated = False

    def watch(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the connection is lost."""
        self._watchers.append(callback)

    def unwatch(self, callback: Callable[[], None]) -> None:
        self._watchers.remove(callback)

    def set_optional(self, optional: bool) -> None:
        """Record whether the client can do without this connection. A full node evicts such connections first."""
        if optional != self._optional and not self.lost:
            self._optional = optional
            self._all.limiter.set_optional(self, optional)

    @property
    def lost(self) -> bool:
        """Whether the connection is closed or closing. The `watch` callbacks may not have run yet."""
        return self.transport is None or self.transport.is_closing()

    def ms_since_last_data(self) -> int:
        """Return how long ago the kernel last received data from the client, or 0 if that is unknown."""
        if sys.platform != "linux" or self.transport is None or self.lost:
            return 0
        try:
            opened = self.transport.get_extra_info("socket")
            info = opened.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            return int(_TCP_INFO.unpack(info)[0])
        except OSError, struct.error:  # a sandbox may not support TCP_INFO
            return 0

    @property
    def idle(self) -> bool:
        """No request is arriving or in progress."""
        return self._request is None and self._head_deadline is None and not self._unparsed

    @property
    def task(self) -> asyncio.Task[None] | None:
        """The task that serves the current request, if there is one."""
        return None if self._request is None else self._request.task

    def close(self) -> None:
        """Close the connection after sending what is buffered."""
        if self.transport is not None and not self.lost:
            self.transport.close()

    def close_without_response(self) -> web.StreamResponse:
        """Close the connection. Returns the response that aiohttp requires of a handler; it is never sent."""
        self.close()
        return web.Response(status=500)

    def drop(self) -> None:
        """Abort the connection and discard buffered data."""
        if self.transport is not None:
            self.transport.abort()

    def write(self, data: bytes) -> None:
        """Send bytes that are not part of an aiohttp response, unless the client has disconnected."""
        if self.transport is not None and not self.lost:
            self.transport.write(data)

    # ------------------------------------------------------------------ asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._all.keep_alive()
        self.transport = cast("asyncio.Transport", transport)
        self.address = address_of(transport.get_extra_info("peername"))
        error = self._all.add(self)
        if error is not None:
            self.reject(error)
            return
        self._read_ahead.transport = self.transport
        self._http = HttpProtocol(self._all.server, self)
        self._http.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        self._all.keep_alive()
        if self._unparsed or (self.idle and not self._all.pacer_for(data).try_parse(self._parse_waiting)):
            assert self.transport is not None
            self._unparsed += data
            self.transport.pause_reading()
        else:
            self._parse(data)

    def _parse_waiting(self) -> None:
        self._all.keep_alive()
        data, self._unparsed = self._unparsed, b""
        if data and self.transport is not None and not self.lost:
            self.transport.resume_reading()
            self._parse(data)

    def _parse(self, data: bytes) -> None:
        if self._http is None or self._all.pause_detector.check():
            return
        idle = self._request is None
        ahead = self._request is None or self._request.content.is_eof()
        if idle and self._head_deadline is None and data.lstrip(b"\r\n"):  # empty lines may precede a request
            self._head_deadline = self._loop.time() + limits.HEAD_SECONDS
            if self._head_timer is None:
                self._head_timer = self._loop.call_at(self._head_deadline, self._check_head)
        self._http.data_received(data)
        if ahead:
            self._read_ahead.received(len(data), idle=idle)

    def eof_received(self) -> bool | None:
        self._parse_waiting()  # TLS can report the end while reading is paused
        return None if self._http is None else self._http.eof_received()

    def pause_writing(self) -> None:
        """Track a client that reads more slowly than the server writes."""
        if self._http is not None and self.transport is not None:
            self._http.pause_writing()
            self._all.slow_clients.add(self, self.transport)

    def resume_writing(self) -> None:
        if self._http is not None:
            self._http.resume_writing()
        self._all.slow_clients.remove(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._all.keep_alive()
        self._all.remove(self)
        if self._http is not None:
            self._http.connection_lost(exc)
        # A node runs no full garbage collection, so a reference cycle would leak the connection.
        self.transport = self._read_ahead.transport = self._http = self._request = None
        if self._head_timer is not None:
            self._head_timer.cancel()
        watchers, self._watchers = self._watchers, []
        for watcher in watchers:
            watcher()

    # ------------------------------------------------------------------ requests

    async def serve(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle a request and send the response. The request is in progress until the client has read most of it."""
        if self.transport is not None:
            self._request, self._head_deadline = request, None
        content = request.content
        body = content.read_nowait() if content.is_eof() else None
        self._read_ahead.started(body)
        response = await self._all.handle(self, request, body)
        del body  # may be large, and the client slow
        self._all.keep_alive()
        if response is None:
            return self.close_without_response()
        if isinstance(response, RenderedResponse):
            self.write(response.data)
            response = _SENT[response.keep_alive and not self.lost]
            await request.writer.drain()
        if response.keep_alive:
            self._request = None
            self._read_ahead.resume_if_idle()
        elif content.is_eof():  # otherwise aiohttp first discards the rest, so that the client sees the response
            self.close()
        return response

    def _check_head(self) -> None:
        """Enforce the header timeout. Requests share the timer, so it may fire before the current deadline."""
        self._head_timer = None
        if self._head_deadline is None:
            return
        if self._loop.time() < self._head_deadline:
            self._head_timer = self._loop.call_at(self._head_deadline, self._check_head)
        else:
            text = f"request: headers not received within {limits.HEAD_SECONDS:g} s"
            self.reject(ApiError(VALIDATION_FAILED, text))

    def reject(self, error: Exception) -> None:
        """Send an error that occurred outside the request handler, and close the connection."""
        self.write(self._all.render_error(error))
        self.close()


Handle: TypeAlias = Callable[
    [Connection, web.BaseRequest, bytes | None], Awaitable[RenderedResponse | web.StreamResponse | None]
]


class Connections:
    """The open connections of one listener, and the protocol factory for new ones.

    `handle` produces the response to a request and must not raise. `keep_alive` is called at each event of a
    connection, because thousands can occur in one pass of the event loop.
    """

    def __init__(
        self,
        handle: Handle,
        responder: Responder,
        request_id: Callable[[], str],
        limiter: ConnectionLimiter,
        keep_alive: Callable[[], None],
    ) -> None:
        self.handle = handle
        self.keep_alive = keep_alive
        self.server = make_server()
        self._responder = responder
        self._request_id = request_id
        self.limiter = limiter
        self.slow_clients = SlowClients()
        self._parse_pacer = ParsePacer()
        self._renewal_pacer = ParsePacer()
        self.pause_detector = PauseDetector(self.drop_all)
        self._open: set[Connection] = set()
        self._empty: asyncio.Future[None] | None = None

    def __call__(self) -> Connection:
        return Connection(self)

    def __iter__(self) -> Iterator[Connection]:
        return iter(list(self._open))

    def pacer_for(self, data: bytes) -> ParsePacer:
        """Return the pacer for a request that starts with `data`. Renewals do not wait behind other requests."""
        return self._renewal_pacer if looks_like_renewal(data) else self._parse_pacer

    def add(self, connection: Connection) -> ApiError | None:
        """Register a new connection. Return the error to reject it with, if it exceeds a limit."""
        self._open.add(connection)
        return self.limiter.add(connection)

    def remove(self, connection: Connection) -> None:
        """Unregister a closed connection."""
        self._open.discard(connection)
        self.limiter.remove(connection)
        self.slow_clients.remove(connection)
        if not self._open and self._empty is not None and not self._empty.done():
            self._empty.set_result(None)

    async def wait_empty(self, seconds: float) -> None:
        """Wait up to `seconds` until no connection is open."""
        if self._open:
            self._empty = asyncio.get_running_loop().create_future()
            await asyncio.wait((self._empty,), timeout=seconds)

    def close_idle(self) -> None:
        """Close the connections that have no request in progress."""
        for connection in self:
            if connection.idle:
                connection.close()

    async def close_all(self, seconds: float) -> None:
        """Close all connections. Requests in progress have `seconds` to finish and are then cancelled."""
        self.close_idle()
        await self.wait_empty(seconds)
        late = [connection.task for connection in self if connection.task is not None]
        self.drop_all()
        for task in late:
            task.cancel()
        await asyncio.gather(*late, return_exceptions=True)

    def drop_all(self) -> None:
        """Abort every connection and discard its buffered data."""
        for connection in self:
            connection.drop()

    def render_error(self, error: Exception) -> bytes:
        """Render the response to an error that occurred outside the request handler."""
        request_id = self._request_id()
        return self._responder.render_error(request_id, to_api_error(error, request_id), 0, keep_alive=False).data
