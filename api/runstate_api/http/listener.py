"""Accept client connections, with or without TLS.

The node has its own accept loop, for two reasons:

- uvloop's server accepts one connection per iteration of the event loop. On a busy node, a client that must connect to
  renew its lease would wait for seconds.
- A TLS handshake holds a file descriptor before it counts as a connection, and a node without free descriptors cannot
  write its WAL. Handshakes therefore have their own limit, and the oldest is cancelled to admit a new one.
"""

import asyncio
import logging
import os
import socket
import ssl
from collections.abc import Callable
from itertools import islice
from typing import Any

from runstate_api.core.limits import TCP_TIMEOUT_SECONDS, TLS_HANDSHAKE_SECONDS, TLS_HANDSHAKES

BACKLOG = 4096
ACCEPTS_MAX = 64  # per iteration of the event loop
ACCEPT_RETRY_SECONDS = 0.2

_log = logging.getLogger("runstate.http")

Accept = Callable[[], asyncio.BaseProtocol]


class Listener:
    """The listening sockets that `listen` opened."""

    def __init__(self, server: asyncio.Server, acceptors: list[_Acceptor]) -> None:
        self._server = server
        self._acceptors = acceptors

    def close(self) -> None:
        """Stop accepting connections. Existing connections stay open."""
        for acceptor in self._acceptors:
            acceptor.close()
        self._server.close()


async def listen(
    accept: Accept,
    where: socket.socket | tuple[str, int],
    context: ssl.SSLContext | None,
    handshakes_max: int = TLS_HANDSHAKES,
) -> Listener:
    """Accept connections at an address or on a bound socket. Raises OSError if the address is in use.

    `context` is the TLS context, or None for plain HTTP. `handshakes_max` limits concurrent TLS handshakes.
    """
    loop = asyncio.get_running_loop()
    if isinstance(where, socket.socket):
        options: dict[str, Any] = {"sock": where}
    else:
        options = {"host": where[0], "port": where[1]}
    server = await loop.create_server(accept, backlog=BACKLOG, start_serving=False, **options)
    acceptors = []
    for bound in server.sockets:
        listening = socket.socket(fileno=os.dup(bound.fileno()))
        _enable_keepalive(listening)
        listening.setblocking(False)
        listening.listen(BACKLOG)
        acceptors.append(_Acceptor(listening, accept, context, handshakes_max))
    return Listener(server, acceptors)


class _Acceptor:
    """Accepts connections on one socket, with at most `handshakes_max` TLS handshakes in progress."""

    def __init__(
        self, listening: socket.socket, accept: Accept, context: ssl.SSLContext | None, handshakes_max: int
    ) -> None:
        self._listening = listening
        self._accept = accept
        self._tls: dict[str, Any] = {"ssl": context, "ssl_handshake_timeout": TLS_HANDSHAKE_SECONDS} if context else {}
        self._handshakes_max = handshakes_max
        self._handshakes: dict[asyncio.Task[bool], socket.socket] = {}  # oldest first
        self._loop = asyncio.get_running_loop()
        self._resume()

    def close(self) -> None:
        if self._listening.fileno() >= 0:
            self._loop.remove_reader(self._listening.fileno())
            self._listening.close()
        if self._tls:
            for task in self._handshakes:
                task.cancel()

    def _resume(self) -> None:
        if self._listening.fileno() >= 0:
            self._loop.add_reader(self._listening.fileno(), self._accept_ready)

    def _accept_ready(self) -> None:
        for _ in range(ACCEPTS_MAX):
            try:
                connection, _ = self._listening.accept()
            except BlockingIOError, ConnectionAbortedError:
                break
            except OSError as error:
                _log.warning("failed to accept a client connection: %s", error.strerror)
                self._loop.remove_reader(self._listening.fileno())
                self._loop.call_later(ACCEPT_RETRY_SECONDS, self._resume)
                break
            connection.setblocking(False)
            task = self._loop.create_task(self._connect(connection))
            self._handshakes[task] = connection
            task.add_done_callback(self._on_done)
        for task in islice(self._handshakes, max(len(self._handshakes) - self._handshakes_max, 0)):
            task.cancel()

    async def _connect(self, connection: socket.socket) -> bool:
        try:
            await self._loop.connect_accepted_socket(self._accept, connection, **self._tls)
        except (OSError, TimeoutError) as error:
            _log.debug("failed to set up a client connection: %s", error)
            return False
        return True

    def _on_done(self, task: asyncio.Task[bool]) -> None:
        connection = self._handshakes.pop(task)
        if task.cancelled() or not task.result():
            connection.close()


def _enable_keepalive(listening: socket.socket) -> None:
    """Make the kernel close connections whose client has vanished or stopped reading. Accepted sockets inherit this."""
    seconds = round(TCP_TIMEOUT_SECONDS)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # macOS calls the idle time TCP_KEEPALIVE, and has no TCP_USER_TIMEOUT.
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
    for name, value in ((idle, seconds), ("TCP_KEEPINTVL", seconds // 3), ("TCP_USER_TIMEOUT", 1000 * seconds)):
        if hasattr(socket, name):
            listening.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
