"""Listen on the peer port of an empty node for calls from a running cluster.

A member that has lost its disk looks like a new node, and its `peers` may list none of the surviving members. The
survivors keep calling its address, however. A new cluster is therefore created only after a quiet period without calls.
"""

import asyncio
import logging
from contextlib import suppress

import msgspec

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.runtime.log_throttle import ConnectionWarnings, one_line
from runstate_cluster.tls.reloader import PeerCertificates
from runstate_cluster.transport.connection import OTHER_SIDE_CLOSED, Connection
from runstate_cluster.transport.framing import encode_frame
from runstate_cluster.transport.handshake import HELLO, HandshakeError, read_hello, refusal_frame
from runstate_cluster.transport.listener import PeerListener, listen_for_peers
from runstate_cluster.transport.member_exchange import is_members_frame, read_members
from runstate_cluster.transport.requests import FRAME_MAX_BYTES

log = logging.getLogger("cluster.bootstrap")

# Survivors call about once a second. A call takes up to 4 s to arrive if both of a member's addresses were timing out.
QUIET_SECONDS = 5
_CONNECTIONS_MAX = 64
_CONNECTION_SECONDS = 10.0


class Caller(msgspec.Struct, frozen=True, array_like=True):
    """A member of a running cluster that has called an empty node."""

    node_id: str
    cluster_id: str

    def describe(self, called: str) -> str:
        return f"{called} was called by {self.node_id}, a member of the running cluster {self.cluster_id}"


class Calls(msgspec.Struct, frozen=True, array_like=True):
    """What an empty node has heard on its peer port.

    Attributes:
        quiet_ms: How long it has listened since the last connection that it could not identify. Such a connection may
            be a survivor with other TLS settings.
        caller: The latest member that has called, if any.
    """

    quiet_ms: int
    caller: Caller | None


def describe_noise(node_id: str) -> str:
    """Return the cause and the remedy for a node whose quiet period never completes."""
    return (
        f"{node_id} keeps restarting, or receives peer connections that it cannot identify. They may come from a "
        "running cluster with other TLS settings: correct those, or stop that cluster. If they are health checks, "
        "pass --quiet-period 0"
    )


class CallerWatch:
    """Accepts an empty node's peer connections, and records who calls. Implements `transport.connection.Owner`."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._clock = asyncio.get_running_loop().time
        self._connections: set[Connection] = set()
        self._warnings = ConnectionWarnings(log)
        self._caller: Caller | None = None
        self._quiet_since = self._clock()
        # Accept times, oldest first. A connection whose TLS handshake fails stays here, because it gets no callback.
        self._unidentified: dict[Connection, float] = {}

    async def listen(self, certificates: PeerCertificates | None) -> PeerListener:
        """Open the peer port, which starts the quiet period. Raises TransportError."""
        config = self._config
        address = config.peer_listen or config.peers[config.id]
        listener = await listen_for_peers(self._accept, address, certificates, config.allow_plaintext_peers)
        self._quiet_since = self._clock()
        return listener

    def calls(self) -> Calls:
        since = max([self._quiet_since, *self._unidentified.values()])
        return Calls(int((self._clock() - since) * 1000), self._caller)

    def _accept(self) -> Connection:
        if len(self._unidentified) >= _CONNECTIONS_MAX:
            self._quiet_since = self._unidentified.pop(next(iter(self._unidentified)))
        connection = Connection(self, None, FRAME_MAX_BYTES)
        self._unidentified[connection] = self._clock()
        return connection

    def on_open(self, connection: Connection) -> None:
        self._connections.add(connection)
        if len(self._connections) > _CONNECTIONS_MAX:
            connection.close("too many connections")

    def on_frames(self, connection: Connection, frames: list[object]) -> None:
        for frame in frames:
            if connection.closed.is_set():
                return
            if isinstance(frame, list) and (is_members_frame(frame) or frame[:1] == [HELLO]):
                self.on_call(connection, frame)
            else:
                self._unidentified.pop(connection, None)
                self.on_request(connection, frame)

    def on_call(self, connection: Connection, frame: list[object]) -> None:
        """Record and reject a handshake or a member list."""
        with suppress(HandshakeError):
            if is_members_frame(frame):
                self._caller = Caller(read_members(frame, None)[0], one_line(str(frame[1])))
            else:
                hello = read_hello(frame)
                self._caller = Caller(hello.node_id, hello.cluster_id)
            self._unidentified.pop(connection, None)
        reason = f"{self._config.id} has no WAL yet and is waiting for bootstrap"
        connection.close("received a peer handshake before bootstrap", encode_frame(refusal_frame(reason)))

    def on_request(self, connection: Connection, frame: object) -> None:
        """Handle any other frame. By default it is rejected, so that no bootstrap can compete with a restore."""
        refusal = refusal_frame(f"{self._config.id} is about to restore a backup")
        connection.close(OTHER_SIDE_CLOSED, encode_frame(refusal))  # this reason is not logged

    def on_lost(self, connection: Connection, reason: str) -> None:
        if reason == OTHER_SIDE_CLOSED:  # a health check; a member always sends its first frame
            self._unidentified.pop(connection, None)
        elif connection in self._connections:
            self._warnings.warn(connection.host, reason)
        self._connections.discard(connection)

    def close_old(self, now: float) -> None:
        for connection in list(self._connections):
            if now - connection.opened_at > _CONNECTION_SECONDS:
                connection.close("the bootstrap connection timed out")

    def close(self) -> None:
        """Close all connections after flushing their responses."""
        for connection in list(self._connections):
            self._connections.discard(connection)
            connection.close("bootstrap finished", b"")
