"""Accept client connections, with or without TLS.

A TLS handshake holds a file descriptor before it counts as a connection, and a node without free descriptors cannot
write its WAL. Handshakes therefore have their own limit, and the oldest is cancelled to admit a new one. This needs a
separate accept loop, because asyncio's server does not expose its pending handshakes.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
from collections.abc import Callable
from typing import Any

from runstate_api.core.limits import TCP_TIMEOUT_SECONDS, TLS_HANDSHAKE_SECONDS, TLS_HANDSHAKES

BACKLOG = 1024
ACCEPT_RETRY_SECONDS = 0.2

_log = logging.getLogger("runstate.http")

Accept = Callable[[], asyncio.BaseProtocol]


class Listener:
    """The listening sockets that `listen` opened."""

    def __init__(self, server: asyncio.Server, accepting: list[asyncio.Task[None]]) -> None:
        self._server = server
        self._accepting = accepting

    def close(self) -> None:
        """Stop accepting connections. Existing connections stay open."""
        for task in self._accepting:
            task.cancel()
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
    server = await loop.create_server(accept, backlog=BACKLOG, start_serving=context is None, **options)
    accepting = []
    for bound in server.sockets:
        listening = socket.socket(fileno=os.dup(bound.fileno()))
        _enable_keepalive(listening)
        if context is None:
            listening.close()
        else:
            listening.setblocking(False)
            listening.listen(BACKLOG)
            accepting.append(asyncio.create_task(_TlsAcceptor(accept, context, handshakes_max).run(listening)))
    return Listener(server, accepting)


class _TlsAcceptor:
    """Accepts connections, with at most `handshakes_max` TLS handshakes in progress."""

    def __init__(self, accept: Accept, context: ssl.SSLContext, handshakes_max: int) -> None:
        self._accept = accept
        self._context = context
        self._handshakes_max = handshakes_max
        self._handshakes: dict[asyncio.Task[None], None] = {}  # oldest first

    async def run(self, listening: socket.socket) -> None:
        """Accept connections until cancelled."""
        loop = asyncio.get_running_loop()
        try:
            while True:
                try:
                    connection, _ = await loop.sock_accept(listening)
                except OSError as error:
                    _log.warning("failed to accept a client connection: %s", error.strerror)
                    await asyncio.sleep(ACCEPT_RETRY_SECONDS)
                    continue
                if len(self._handshakes) >= self._handshakes_max:
                    next(iter(self._handshakes)).cancel()
                task = asyncio.create_task(self._handshake(connection))
                self._handshakes[task] = None
                task.add_done_callback(self._handshakes.pop)
        finally:
            listening.close()
            for task in list(self._handshakes):
                task.cancel()

    async def _handshake(self, connection: socket.socket) -> None:
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                self._accept, connection, ssl=self._context, ssl_handshake_timeout=TLS_HANDSHAKE_SECONDS
            )
        except (OSError, TimeoutError) as error:
            _log.debug("TLS handshake with a client failed: %s", error)
            connection.close()
        except asyncio.CancelledError:
            connection.close()
            raise


def _enable_keepalive(listening: socket.socket) -> None:
    """Make the kernel close connections whose client has vanished or stopped reading. Accepted sockets inherit this."""
    seconds = round(TCP_TIMEOUT_SECONDS)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # macOS calls the idle time TCP_KEEPALIVE, and has no TCP_USER_TIMEOUT.
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
    for name, value in ((idle, seconds), ("TCP_KEEPINTVL", seconds // 3), ("TCP_USER_TIMEOUT", 1000 * seconds)):
        if hasattr(socket, name):
            listening.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
