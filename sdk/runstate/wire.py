"""One attempt of one request: bytes out, bytes in, through connections that are kept open.

Whether a request was sent is the difference that matters after a failure, so there are two errors. A cancelled attempt
closes its connection, by which the server sees that its client has gone.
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

from runstate import clock

CONNECT_SECONDS = 1.5
# A node closes a connection that idles for 75 s. Closing first saves the repeat that a request on a dying one costs.
IDLE_SECONDS = 30.0
# After so long without a sign of the other machine a connection is dead.
SILENCE_MS = 20_000


class NotSent(Exception):
    """No connection came about: nothing was sent."""


class NoAnswer(Exception):
    """It may have been sent, and no whole answer came."""


@dataclass(frozen=True)
class Answer:
    """status: of HTTP. headers: names in any case. body: what came, or what it said where that was read already."""

    status: int
    headers: Mapping[str, str]
    body: bytes | dict[str, Any] | None


class Wire:
    """The connections of one client, made when they are needed. For the private loop alone."""

    def __init__(self, ca_file: str | None = None) -> None:
        """ca_file: certificate of an authority to be believed beside those of the system."""
        self._ca_file = ca_file
        self._session: aiohttp.ClientSession | None = None
        self.closed = False
        self.told: tuple[str, float] | None = None  # the date of the last answer, and when it came, by `clock.now`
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
    ) -> Answer:
        """url: of the node. target: path and query, percent-encoded. Raises NotSent or NoAnswer, each with a text for
        people."""
        if self.closed:
            raise NotSent("the client is closed")
        session = self._session or self._open()
        timeout = aiohttp.ClientTimeout(total=within_seconds, sock_connect=min(CONNECT_SECONDS, within_seconds))
        try:
            async with session.request(
                method,
                URL(url + target, encoded=True),
                headers=headers,
                data=data,
                timeout=timeout,
                allow_redirects=False,
            ) as response:
                self.told = response.headers.get("Date") or formatdate(usegmt=True), clock.now()
                if response.status < 300:
                    self.feature_level = int(response.headers.get("X-Feature-Level", 1))
                return Answer(response.status, response.headers, await response.read())
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, ssl.SSLError) as error:
            raise NotSent(_words(error)) from error
        except (asyncio.TimeoutError, TimeoutError) as error:
            raise NoAnswer(f"no answer within {within_seconds:.2g} s") from error
        except (aiohttp.ClientError, OSError) as error:
            raise NoAnswer(_words(error)) from error

    def _open(self) -> aiohttp.ClientSession:
        believing: ssl.SSLContext | bool = True  # the system's authorities
        if self._ca_file is not None:
            believing = ssl.create_default_context()
            believing.load_verify_locations(self._ca_file)
        connector = aiohttp.TCPConnector(
            limit=0, keepalive_timeout=IDLE_SECONDS, socket_factory=self._socket, ssl=believing
        )
        self._session = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            skip_auto_headers=("Accept-Encoding", "Accept", "Content-Type"),
        )
        return self._session

    def _socket(self, address: Any) -> socket.socket:
        family, kind, protocol, _, _ = address
        made = socket.socket(family, kind, protocol)
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            made.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENCE_MS)
        self._sockets.add(made)
        return made

    async def close(self) -> None:
        """Close all connections, for good."""
        self.closed = True
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    def drop_in_child(self) -> Any:
        """In a forked process: close its copies of the parent's sockets, so that what the parent closes is closed.

        Returns what must be kept and never touched: to tidy it up would reach into the parent's loop.
        """
        for inherited in list(self._sockets):
            if inherited.fileno() >= 0:
                os.close(inherited.detach())
        kept, self._session = self._session, None
        return kept


def _words(error: BaseException) -> str:
    return str(error) or type(error).__name__
