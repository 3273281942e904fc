"""The peer transport: one authenticated connection between each pair of members.

The node with the greater ID dials, and redials with backoff. `PeerTransport` implements PySyncObj's transport
interface. Messages are dicts with a "type". Those sent on one connection arrive in order or not at all.

Invariants:
- Messages are delivered only from a peer's newest connection, and only after its handshake was accepted.
- A connection that is malformed, idle, too slow or untrusted is closed with a logged reason and has no other effect.
- Send buffers are bounded.
- The transport never decides who may vote. `peer_info` reports a peer's incarnation, and Raft checks it.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, NoReturn

from pysyncobj.node import Node
from pysyncobj.transport import Transport

from runstate_cluster.runtime.fatal import Fatal, fatal, guarded
from runstate_cluster.runtime.interfaces import Message
from runstate_cluster.runtime.log_throttle import ConnectionWarnings
from runstate_cluster.tls.reloader import PeerCertificates
from runstate_cluster.transport import handshake
from runstate_cluster.transport.address_policy import TransportError, parse_peer_addresses
from runstate_cluster.transport.connection import OTHER_SIDE_CLOSED, Connection
from runstate_cluster.transport.framing import KEEPALIVE, MAX_FRAME_BYTES, encode_frame
from runstate_cluster.transport.handshake import PeerInfo
from runstate_cluster.transport.listener import PeerListener, listen_for_peers, renew_certificates
from runstate_cluster.transport.rollback_detection import PROMISES, BootHistory

__all__ = ["PeerInfo", "PeerTransport", "TransportError"]

log = logging.getLogger("cluster.transport")

BUFFER_MAX_BYTES = 32 << 20
HANDSHAKE_FRAME_BYTES = 64 << 10  # frame size limit before the handshake
UNIDENTIFIED_MAX = 64
IDENTIFY_SECONDS = 10.0
REDIAL_SECONDS = (0.05, 1.0)
DIAL_SECONDS = 1.0
# After a process pause this long, unread messages are stale: deadlines have passed and leaders have changed.
PAUSE_LIMIT_SECONDS = 10.0

Responder = Callable[[object], list[object] | None]


def idle_timeout_seconds(heartbeat_ms: int) -> float:
    """Return how long a connection may stay silent: four heartbeats, but at least one second."""
    return max(1.0, 4 * heartbeat_ms / 1000)


class PeerTransport(Transport):  # type: ignore[misc]
    """Connections to all other members. Raft sets `before_send`, which can block a message by raising."""

    def __init__(
        self,
        me: PeerInfo,
        addresses: Mapping[str, str],
        *,
        listen: str,
        heartbeat_ms: int = 50,
        certificates: PeerCertificates | None = None,
        allow_plaintext: bool = False,
        responder: Responder | None = None,
        boot_history: BootHistory | None = None,
        end: Fatal = fatal,
    ) -> None:
        """Create the transport. Call `start` to listen and dial.

        Args:
            me: This node's handshake.
            addresses: The "host:port" of every member, including this one, by node ID.
            listen: The "host:port" to listen on.
            heartbeat_ms: The heartbeat interval, which determines the idle timeout.
            certificates: The certificates for mTLS, or None without TLS.
            allow_plaintext: Allow non-loopback addresses without TLS.
            responder: Returns the response to a bootstrap request, or None for any other frame.
            boot_history: The peers' boot history, for rollback detection.
            end: Stops the node if a callback raises or a peer reports that this node's disk was rolled back.
        """
        self.peers: dict[str, Node] = {name: Node(name) for name in addresses if name != me.node_id}
        super().__init__(None, Node(me.node_id), list(self.peers.values()))
        self.before_send: Callable[[Message], None] = lambda message: None
        self.me = me
        self._addresses = dict(addresses)
        self._parsed_addresses: dict[str, tuple[str, int]] = {}
        self._listen = listen
        self._idle_timeout_seconds = idle_timeout_seconds(heartbeat_ms)
        self._certificates = certificates
        self._allow_plaintext = allow_plaintext
        self._responder = responder
        self.boot_history = boot_history or BootHistory()
        self._fatal = end
        self.on_open = guarded(end, "opening a peer connection", self._opened)
        self.on_frames = guarded(end, "receiving from a peer", self._received)
        self.on_lost = guarded(end, "closing a peer connection", self._lost)
        self._connections: dict[str, Connection] = {}
        self._unidentified: set[Connection] = set()
        self._warnings = ConnectionWarnings(log)
        self._tasks: list[asyncio.Task[None]] = []
        self._listener: PeerListener | None = None
        self._checked_at = 0.0

    # ------------------------------------------------------------------ start and stop

    async def start(self) -> None:
        """Start listening, dialling and monitoring. Raises TransportError for an unusable or disallowed address."""
        self.set_addresses(self._addresses)
        self._loop = asyncio.get_running_loop()
        self._checked_at = self._loop.time()
        self._listener = await listen_for_peers(self._accepted, self._listen, self._certificates, self._allow_plaintext)
        if self._certificates is not None:
            self._start_task(partial(renew_certificates, self._certificates, self._listener))
        for name in self.peers:
            if self.me.node_id > name:
                self._start_task(partial(self._dial, name))
        self._start_task(self._watch)

    def set_addresses(self, addresses: Mapping[str, str]) -> None:
        """Dial these addresses from now on, keeping existing connections. Raises TransportError."""
        others = {name: addresses[name] for name in self.peers}
        self._parsed_addresses = parse_peer_addresses(others, self._certificates is not None, self._allow_plaintext)
        self._addresses = dict(addresses)

    def _start_task(self, work: Callable[[], Coroutine[Any, Any, NoReturn]]) -> None:
        async def run() -> None:
            try:
                await work()
            except asyncio.CancelledError:
                raise
            except BaseException as error:
                self._fatal(f"a task of the peer transport failed: {error!r}", error)

        self._tasks.append(asyncio.create_task(run()))

    def destroy(self) -> None:
        """Close everything immediately, without calling Raft's callbacks."""
        self.setOnMessageReceivedCallback(None)
        self.setOnNodeConnectedCallback(None)
        self.setOnNodeDisconnectedCallback(None)
        for task in self._tasks:
            task.cancel()
        if self._listener is not None:
            self._listener.close()
        for connection in [*self._connections.values(), *self._unidentified]:
            connection.close("this node is shutting down")

    async def close(self) -> None:
        """Like `destroy`, but also wait for the tasks and sockets to close."""
        self.destroy()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._listener is not None:
            await self._listener.wait_closed()
        await _full_pass()

    # ------------------------------------------------------------------ called by Raft

    def send(self, node: Node, message: Message) -> bool:
        """Send a message without blocking. Returns False if the member is not connected."""
        connection = self._connections.get(node.id)
        if connection is None:
            return False
        self.before_send(message)
        connection.send(encode_frame(message))
        if connection.buffered_bytes > BUFFER_MAX_BYTES:
            connection.close(f"the peer is too slow: more than {BUFFER_MAX_BYTES >> 20} MiB are buffered for it")
            return False
        return True

    def peer_info(self, node_id: str) -> PeerInfo | None:
        """Return the handshake of a member's current connection, or None if it is not connected."""
        connection = self._connections.get(node_id)
        return None if connection is None else connection.info

    def certificate_expiries(self) -> dict[str, float]:
        """Return the certificate expiry times of this node and the connected members, in Unix seconds by node ID."""
        if self._certificates is None:
            return {}
        ends = {name: c.certificate.ends_at for name, c in self._connections.items() if c.certificate is not None}
        return {self.me.node_id: self._certificates.ends_at, **ends}

    def buffered_bytes(self, node: Node) -> int:
        """Return the bytes sent to a member that the kernel has not yet accepted."""
        connection = self._connections.get(node.id)
        return 0 if connection is None else connection.buffered_bytes

    # ------------------------------------------------------------------ opening connections

    def _accepted(self) -> Connection:
        return Connection(self, None, HANDSHAKE_FRAME_BYTES)

    async def _dial(self, name: str) -> NoReturn:
        shortest, longest = REDIAL_SECONDS
        pause = shortest
        while True:
            host, port = self._parsed_addresses[name]
            connection = Connection(self, name, MAX_FRAME_BYTES)
            try:
                async with asyncio.timeout(DIAL_SECONDS):
                    await self._loop.create_connection(
                        lambda made=connection: made,
                        host,
                        port,
                        ssl=None if self._certificates is None else self._certificates.client,
                        server_hostname=None if self._certificates is None else name,
                    )
            except (OSError, TimeoutError) as error:
                self._warnings.warn(name, f"failed to connect to {self._addresses[name]}: {str(error) or 'timed out'}")
            else:
                await connection.closed.wait()
                if connection.info is not None:
                    pause = shortest
            await asyncio.sleep(pause)
            pause = min(2 * pause, longest)

    def _opened(self, connection: Connection) -> None:
        if connection.dialled is None and len(self._unidentified) >= UNIDENTIFIED_MAX:
            connection.close(f"{UNIDENTIFIED_MAX} other connections are waiting for a handshake")
            return
        self._unidentified.add(connection)
        if connection.dialled is not None:
            connection.send(encode_frame(self.boot_history.hello(self.me)))

    def _handle_first_frame(self, connection: Connection, frame: object) -> None:
        """Accept a handshake, respond to a bootstrap request, or close the connection."""
        try:
            if connection.dialled is None and self._try_responder(connection, frame):
                return
            # Only the greater ID dials, so that a pair never has two connections that replace each other.
            expected = {connection.dialled} if connection.dialled else {n for n in self.peers if n > self.me.node_id}
            names = None if connection.certificate is None else connection.certificate.names
            info = handshake.check_hello(frame, self.me, expected, names, self.peer_info)
        except handshake.HandshakeError as error:
            connection.close(f"refused: {error}", encode_frame(handshake.refusal_frame(str(error))))
            return
        outdated = self.boot_history.detect_rollback(info)
        if outdated is not None:
            connection.close(f"refused: {outdated}", encode_frame(handshake.outdated_frame(outdated)))
            return
        self._accept(connection, info)

    def _try_responder(self, connection: Connection, frame: object) -> bool:
        if self._responder is None or (isinstance(frame, list) and frame[:1] == [handshake.HELLO]):
            return False
        if connection.certificate is not None and not connection.certificate.names & self._addresses.keys():
            return False
        response = self._responder(frame)
        if response is None:
            return False
        connection.send(encode_frame(response))
        return True

    def _accept(self, connection: Connection, info: PeerInfo) -> None:
        self.boot_history.record_boot(info)
        if connection.dialled is None:
            connection.send(encode_frame(self.boot_history.hello(self.me)))
        old = self._connections.get(info.node_id)
        if old is not None:
            old.close("replaced by a newer connection")
        connection.info = info
        connection.reader.limit_bytes = MAX_FRAME_BYTES
        self._unidentified.discard(connection)
        self._connections[info.node_id] = connection
        self._warnings.reset(info.node_id)
        log.info("%s is connected, incarnation %d, at %s", info.node_id, info.incarnation, connection.remote)
        self._onNodeConnected(self.peers[info.node_id])

    # ------------------------------------------------------------------ receiving

    def _received(self, connection: Connection, frames: list[object]) -> None:
        if self._close_all_if_paused():
            return
        for frame in frames:
            if connection.closed.is_set():
                break
            if (refusal := handshake.refusal_reason(frame)) is not None:
                connection.close(f"the peer refused this node: {refusal}")
            elif (outdated := handshake.outdated_reason(frame)) is not None:
                self._stop_outdated(connection, outdated)
            elif connection.info is None:
                self._handle_first_frame(connection, frame)
            elif isinstance(frame, dict) and isinstance(kind := frame.get("type"), str):
                if kind in PROMISES:
                    connection.last_promise = frame
                self._onMessageReceived(self.peers[connection.info.node_id], frame)
            elif frame is not None:  # None is a keepalive
                connection.close(f"received an invalid message: {frame!r:.80}")

    def _stop_outdated(self, connection: Connection, reason: str) -> None:
        """Handle a report that this node's disk was rolled back. The node stops only if the sender is identified."""
        connection.close(f"the peer refused this node: {reason}")
        name = connection.dialled or (None if connection.info is None else connection.info.node_id)
        if name is not None:
            self._fatal(self.boot_history.on_rejected(name, reason))

    # ------------------------------------------------------------------ closing connections

    def _lost(self, connection: Connection, reason: str) -> None:
        self._unidentified.discard(connection)
        info = connection.info
        if info is None:
            if connection.dialled is not None or reason != OTHER_SIDE_CLOSED:
                self._warnings.warn(connection.dialled or connection.host, reason)
            return
        if connection.last_promise is not None:
            self.boot_history.record_term(info, connection.last_promise)
        if self._connections.get(info.node_id) is connection:
            del self._connections[info.node_id]
            log.warning("lost the connection to %s: %s", info.node_id, reason)
            self._onNodeDisconnected(self.peers[info.node_id])

    async def _watch(self) -> NoReturn:
        """Close connections that have timed out, and send keepalives on idle ones."""
        interval = self._idle_timeout_seconds / 4
        while True:
            await asyncio.sleep(interval)
            self._close_all_if_paused()
            self._checked_at = self._loop.time()
            # Read pending data first, so that a late event loop is not mistaken for a silent peer.
            await _full_pass()
            now = self._loop.time()
            for connection in [*self._connections.values(), *self._unidentified]:
                if now - connection.heard_at > self._idle_timeout_seconds:
                    connection.close(f"nothing received for {now - connection.heard_at:.1f} s")
                elif connection.info is not None:
                    if now - connection.sent_at >= interval:
                        connection.send(KEEPALIVE)
                elif now - connection.opened_at > IDENTIFY_SECONDS:
                    connection.close(f"no handshake within {IDENTIFY_SECONDS:.0f} s")

    def _close_all_if_paused(self) -> bool:
        """Close all connections if the event loop was paused so long that unread data is stale. Returns True if so."""
        paused_seconds = self._loop.time() - self._checked_at
        if paused_seconds <= PAUSE_LIMIT_SECONDS:
            return False
        self._checked_at = self._loop.time()
        for connection in [*self._connections.values(), *self._unidentified]:
            connection.close(f"this node was paused for {paused_seconds:.1f} s, so unread messages are stale")
        return True


async def _full_pass() -> None:
    """Yield until the event loop has read every readable socket once, whatever its scheduling order."""
    for _ in range(3):
        await asyncio.sleep(0)
