"""One attempt of one request: bytes out, bytes in, through connections that are kept open.

Whether a request was sent is the difference that matters after a failure, so there are two errors. A cancelled attempt
closes its connection, by which the server sees that its client has gone.

A URL may be a load balancer, and then any of its idle connections may lead to a node that has just vanished. So an
attempt that gets no response retires the URL's connection pool: later attempts open new connections, and the old pool
is closed when its last request ends.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import weakref
from collections.abc import Mapping
from dataclasses import dataclass
from email.utils import formatdate
from typing import Any

import aiohttp
from yarl import URL

from runstate._runtime import clock

CONNECT_SECONDS = 1.5
# A node closes a connection that idles for 75 s. Closing first saves the repeat that a request on a dying one costs.
IDLE_SECONDS = 30.0
# After so long without a sign of the other machine a connection is dead.
TCP_USER_TIMEOUT_MS = 20_000


class NotSent(Exception):
    """No connection came about: nothing was sent."""


class NoResponse(Exception):
    """It may have been sent, and no whole answer came."""


@dataclass(frozen=True)
class Response:
    """status: of HTTP. headers: names in any case. body: what came, or what it said where that was read already."""

    status: int
    headers: Mapping[str, str]
    body: bytes | dict[str, Any] | None


@dataclass(eq=False)
class _Pool:
    """The connections to one URL, and the number of requests in flight on them."""

    session: aiohttp.ClientSession
    requests: int = 0


class HttpClient:
    """The connections of one client, made when they are needed. For the private loop alone."""

    def __init__(self, ca_file: str | None = None) -> None:
        """ca_file: certificate of an authority to be believed beside those of the system."""
        self._ca_file = ca_file
        self._tls: ssl.SSLContext | None = None
        self._current: dict[str, _Pool] = {}  # by URL
        self._pools: set[_Pool] = set()  # current and retired
        self._closing: set[asyncio.Task[None]] = set()
        self.closed = False
        self.last_date: tuple[str, float] | None = None  # the date of the last answer, and when it came, by `clock.now`
        self.feature_level: int | None = None  # of the cluster, from the last successful response
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()

    async def send(
        self,
        method: str,
        url: str,
        target: str,
        headers: Mapping[str, str],
        data: bytes | None,
        within_seconds: float,
    ) -> Response:
        """url: of the node. target: path and query, percent-encoded. Raises NotSent or NoAnswer, each with a text for
        people."""
        if self.closed:
            raise NotSent("the client is closed")
        pool = self._current.get(url) or self._open(url)
        pool.requests += 1
        try:
            return await self._request(pool.session, method, url + target, headers, data, within_seconds)
        except NoResponse:
            if self._current.get(url) is pool:
                del self._current[url]
            raise
        finally:
            pool.requests -= 1
            if not pool.requests and self._current.get(url) is not pool:
                self._discard(pool)

    async def _request(
        self,
        session: aiohttp.ClientSession,
        method: str,
        url: str,
        headers: Mapping[str, str],
        data: bytes | None,
        within_seconds: float,
    ) -> Response:
        timeout = aiohttp.ClientTimeout(total=within_seconds, sock_connect=min(CONNECT_SECONDS, within_seconds))
        try:
            async with session.request(
                method,
                URL(url, encoded=True),
                headers=headers,
                data=data,
                timeout=timeout,
                allow_redirects=False,
            ) as response:
                self.last_date = response.headers.get("Date") or formatdate(usegmt=True), clock.now()
                if response.status < 300:
                    self.feature_level = int(response.headers.get("X-Feature-Level", 1))
                return Response(response.status, response.headers, await response.read())
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, ssl.SSLError) as error:
            raise NotSent(_describe(error)) from error
        except (asyncio.TimeoutError, TimeoutError) as error:
            raise NoResponse(f"no answer within {within_seconds:.2g} s") from error
        except (aiohttp.ClientError, OSError) as error:
            raise NoResponse(_describe(error)) from error

    def _open(self, url: str) -> _Pool:
        if self._ca_file is not None and self._tls is None:
            tls = ssl.create_default_context()
            tls.load_verify_locations(self._ca_file)
            self._tls = tls
        connector = aiohttp.TCPConnector(
            limit=0, keepalive_timeout=IDLE_SECONDS, socket_factory=self._socket, ssl=self._tls or True
        )
        session = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            skip_auto_headers=("Accept-Encoding", "Accept", "Content-Type"),
        )
        pool = self._current[url] = _Pool(session)
        self._pools.add(pool)
        return pool

    def _discard(self, pool: _Pool) -> None:
        """Close a pool in the background, so that no response or retry waits for a dead peer."""
        if pool in self._pools:
            self._pools.remove(pool)
            task = asyncio.get_running_loop().create_task(pool.session.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    def _socket(self, address: Any) -> socket.socket:
        family, kind, protocol, _, _ = address
        made = socket.socket(family, kind, protocol)
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            made.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, TCP_USER_TIMEOUT_MS)
        self._sockets.add(made)
        return made

    async def close(self) -> None:
        """Close all connections, for good."""
        self.closed = True
        self._current.clear()
        for pool in list(self._pools):
            self._discard(pool)
        await asyncio.gather(*self._closing)

    def drop_in_child(self) -> Any:
        """In a forked process: close its copies of the parent's sockets, so that what the parent closes is closed.

        Returns what must be kept and never touched: to tidy it up would reach into the parent's loop.
        """
        for inherited in list(self._sockets):
            if inherited.fileno() >= 0:
                os.close(inherited.detach())
        kept = self._pools, self._closing
        self._current, self._pools, self._closing = {}, set(), set()
        return kept


def _describe(error: BaseException) -> str:
    return str(error) or type(error).__name__
