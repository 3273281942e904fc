"""Send one attempt of a request over pooled keep-alive connections.

After a failure, what matters is whether the request may have been sent, so there are two exceptions: `NotSent` and
`NoResponse`. Cancelling an attempt closes its connection, which tells the server that the client is gone.

A URL may point to a load balancer, and then any idle connection may lead to a node that has just died. An attempt that
gets no response therefore retires the URL's connection pool: later attempts open new connections, and the old pool is
closed when its last request ends.
"""

from __future__ import annotations

import asyncio
import errno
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
# A node closes idle connections after 75 s. Closing them first avoids sending a request on one that is about to close.
IDLE_SECONDS = 30.0
# A connection is dead if sent data stays unacknowledged for this long.
TCP_USER_TIMEOUT_MS = 20_000


class NotSent(Exception):
    """The connection could not be established, so nothing was sent."""

    @property
    def refused(self) -> bool:
        """Whether nothing listens at the address."""
        return getattr(self.__cause__, "errno", None) == errno.ECONNREFUSED


class NoResponse(Exception):
    """The request may have been sent, but no complete response arrived."""


@dataclass(frozen=True)
class Response:
    """An HTTP response. `headers` is case-insensitive. `body` is raw bytes, or parsed JSON for a batch member."""

    status: int
    headers: Mapping[str, str]
    body: bytes | dict[str, Any] | None


@dataclass(eq=False)
class _Pool:
    """The connections to one URL, and the number of requests in flight on them."""

    session: aiohttp.ClientSession
    requests: int = 0


class HttpClient:
    """The connections of one client, opened on demand. Use it only on the private loop."""

    def __init__(self, ca_file: str | None = None) -> None:
        """`ca_file` is a CA certificate to trust in addition to the system's."""
        self._ca_file = ca_file
        self._tls: ssl.SSLContext | None = None
        self._current: dict[str, _Pool] = {}  # by URL
        self._pools: set[_Pool] = set()  # current and retired
        self._closing: set[asyncio.Task[None]] = set()
        self.closed = False
        self.last_date: tuple[str, float] | None = None  # the last `Date` header, and its arrival by `clock.now`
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
        """Send one request to the node at `url`. `target` is the percent-encoded path and query.

        Raises NotSent or NoResponse, with a message suitable for users.
        """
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
            raise NoResponse(f"no response within {within_seconds:.2g} s") from error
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
        """Close all connections and reject further requests."""
        self.closed = True
        self._current.clear()
        for pool in list(self._pools):
            self._discard(pool)
        await asyncio.gather(*self._closing)

    def drop_in_child(self) -> Any:
        """After a fork, close the child's copies of the sockets, so that they do not keep the parent's connections
        open.

        The caller must keep the returned objects alive and unused: finalizing them would affect the parent's event
        loop.
        """
        for inherited in list(self._sockets):
            if inherited.fileno() >= 0:
                os.close(inherited.detach())
        kept = self._pools, self._closing
        self._current, self._pools, self._closing = {}, set(), set()
        return kept


def _describe(error: BaseException) -> str:
    return str(error) or type(error).__name__
