"""Where clients come in: plain, or through the greeting of TLS.

Who is being greeted is nobody's connection yet, but an open file, and a node that has no file left cannot write its
journal. So greetings are bounded by themselves, and the oldest makes room; asyncio's own server does not say how many
it has under way.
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
    """Made by `listen`; closed once."""

    def __init__(self, server: asyncio.Server, accepting: list[asyncio.Task[None]]) -> None:
        self._server = server
        self._accepting = accepting

    def close(self) -> None:
        """Accept nobody any more; connections that exist go on."""
        for task in self._accepting:
            task.cancel()
        self._server.close()


async def listen(
    accept: Accept,
    where: socket.socket | tuple[str, int],
    context: ssl.SSLContext | None,
    greetings: int = TLS_HANDSHAKES,
) -> Listener:
    """Accept connections at an address, or on a socket that is bound already. context: for TLS, None for plain HTTP.

    Raises OSError when the address is taken.
    """
    loop = asyncio.get_running_loop()
    if isinstance(where, socket.socket):
        place: dict[str, Any] = {"sock": where}
    else:
        place = {"host": where[0], "port": where[1]}
    server = await loop.create_server(accept, backlog=BACKLOG, start_serving=context is None, **place)
    accepting = []
    for bound in server.sockets:
        listening = socket.socket(fileno=os.dup(bound.fileno()))
        _enable_keepalive(listening)
        if context is None:
            listening.close()
        else:
            listening.setblocking(False)
            listening.listen(BACKLOG)
            accepting.append(asyncio.create_task(_TlsAcceptor(accept, context, greetings).run(listening)))
    return Listener(server, accepting)


class _TlsAcceptor:
    """greetings: how many there may be at once."""

    def __init__(self, accept: Accept, context: ssl.SSLContext, greetings: int) -> None:
        self._accept = accept
        self._context = context
        self._handshakes_max = greetings
        self._handshakes: dict[asyncio.Task[None], None] = {}  # oldest first

    async def run(self, listening: socket.socket) -> None:
        """Ends by being cancelled."""
        loop = asyncio.get_running_loop()
        try:
            while True:
                try:
                    connection, _ = await loop.sock_accept(listening)
                except OSError as error:
                    _log.warning("a client could not be let in: %s", error.strerror)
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
            _log.debug("a client that speaks no TLS, or not ours: %s", error)
            connection.close()
        except asyncio.CancelledError:
            connection.close()
            raise


def _enable_keepalive(listening: socket.socket) -> None:
    """Have the kernel end connections of clients that vanished, or that take nothing: what is accepted inherits it."""
    seconds = round(TCP_TIMEOUT_SECONDS)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, seconds)
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, seconds // 3)
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * seconds)
