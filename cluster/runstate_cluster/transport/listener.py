"""The listening socket for peers, whose certificates can be replaced without closing it.

An asyncio server cannot change its TLS context. A reload therefore starts a new server on the same socket and then
closes the old one. No incoming connection is refused meanwhile, and existing connections are unaffected.
"""

import asyncio
import logging
import os
import socket
import ssl
from collections.abc import Callable
from typing import Any, NoReturn

from runstate_cluster.runtime.file_watcher import POLL_INTERVAL_S
from runstate_cluster.tls.reloader import PeerCertificates
from runstate_cluster.transport.address_policy import TransportError, peer_address

log = logging.getLogger("cluster.peer_listener")

# Timeout of the TLS handshake. Until it completes, a connection uses a file descriptor but counts toward no limit. A
# dialling member waits only one second.
HANDSHAKE_SECONDS = 2.0

Accept = Callable[[], asyncio.BaseProtocol]


class PeerListener:
    """The listening socket. Created by `listen_for_peers`."""

    def __init__(self, accept: Accept, servers: list[asyncio.Server]) -> None:
        self._accept = accept
        self._servers = servers
        self._closed = False

    async def renew(self, context: ssl.SSLContext) -> None:
        """Use this TLS context for new connections. Raises OSError, in which case nothing changes."""
        loop: Any = asyncio.get_running_loop()
        started: list[asyncio.Server] = []
        try:
            for server in self._servers:
                for listening in server.sockets:
                    twin = socket.socket(fileno=os.dup(listening.fileno()))
                    try:
                        started.append(
                            await loop.create_server(
                                self._accept, sock=twin, ssl=context, ssl_handshake_timeout=HANDSHAKE_SECONDS
                            )
                        )
                    except BaseException:
                        twin.close()
                        raise
        except BaseException:
            _close(started)
            raise
        if self._closed:
            _close(started)
            return
        before, self._servers = self._servers, started
        _close(before)

    def close(self) -> None:
        """Stop accepting connections."""
        self._closed = True
        _close(self._servers)

    async def wait_closed(self) -> None:
        for server in self._servers:
            await server.wait_closed()


def _close(servers: list[asyncio.Server]) -> None:
    for server in servers:
        server.close()


async def listen_for_peers(
    accept: Accept, address: str, certificates: PeerCertificates | None, allow_plaintext: bool
) -> PeerListener:
    """Listen on "host:port". Raises TransportError if that fails or the address is not allowed without TLS."""
    host, port = peer_address(
        address, "the listening address", encrypted=certificates is not None, allow_plaintext=allow_plaintext
    )
    loop: Any = asyncio.get_running_loop()
    try:
        if certificates is None:
            server = await loop.create_server(accept, host, port)
        else:
            server = await loop.create_server(
                accept, host, port, ssl=certificates.server, ssl_handshake_timeout=HANDSHAKE_SECONDS
            )
    except OSError as error:
        raise TransportError(f"failed to listen for peers on {address}: {error}") from error
    return PeerListener(accept, [server])


async def renew_certificates(certificates: PeerCertificates, listener: PeerListener) -> NoReturn:
    """Poll the certificate files and apply changes to the listener, until cancelled."""
    due = False
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        due = certificates.reload() or due
        if due:
            try:
                await listener.renew(certificates.server)
            except OSError as error:
                log.error("failed to reload the peer listener, which keeps the previous certificates: %s", error)
            else:
                due = False
