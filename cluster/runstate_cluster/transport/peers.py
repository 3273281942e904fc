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
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from pysyncobj.node import Node
from pysyncobj.transport import Transport

from runstate_cluster.config.addresses import parse_address
from runstate_cluster.runtime.fatal import Fatal, fatal, guarded
from runstate_cluster.runtime.interfaces import MemberList, MemberListPort, Message
from runstate_cluster.runtime.log_throttle import ConnectionWarnings
from runstate_cluster.tls.reloader import PeerCertificates
from runstate_cluster.transport import handshake
from runstate_cluster.transport.address_book import AddressBook
from runstate_cluster.transport.address_policy import TransportError
from runstate_cluster.transport.connection import OTHER_SIDE_CLOSED, Connection
from runstate_cluster.transport.dialling import dial
from runstate_cluster.transport.framing import KEEPALIVE, MAX_FRAME_BYTES, encode_frame
from runstate_cluster.transport.handshake import PeerInfo
from runstate_cluster.transport.listener import PeerListener, listen_for_peers, renew_certificates
from runstate_cluster.transport.member_exchange import is_members_frame, members_frame, read_members
from runstate_cluster.transport.requests import RequestError, request
from runstate_cluster.transport.rollback_detection import PROMISES, BootHistory

__all__ = ["PeerInfo", "PeerTransport", "TransportError"]

log = logging.getLogger("cluster.transport")

BUFFER_MAX_BYTES = 32 << 20
HANDSHAKE_FRAME_BYTES = 64 << 10  # frame size limit before the handshake
UNIDENTIFIED_MAX = 64
IDENTIFY_SECONDS = 10.0
REDIAL_SECONDS = (0.05, 1.0)
DIAL_SECONDS = 1.0
EXCHANGE_SECONDS = 2.0
# After a process pause this long, unread messages are stale: deadlines have passed and leaders have changed.
PAUSE_LIMIT_SECONDS = 10.0

Responder = Callable[[object], list[object] | None]


def idle_timeout_seconds(heartbeat_ms: int) -> float:
    """Return how long a connection may always stay silent: four heartbeats, but at least one second."""
    return max(1.0, 4 * heartbeat_ms / 1000)


class PeerTransport(Transport):  # type: ignore[misc]
    """Connections to all other members.

    Raft sets `before_send`, which can block a message by raising, and `member_lists`.
    """

    def __init__(
        self,
        me: PeerInfo,
        addresses: Mapping[str, str],
        *,
        listen: str,
        heartbeat_ms: int = 50,
        election_timeout_ms: int = 0,
        certificates: PeerCertificates | None = None,
        allow_plaintext: bool = False,
        responder: Responder | None = None,
        boot_history: BootHistory | None = None,
        end: Fatal = fatal,
    ) -> None:
        """Create the transport. Call `start` to listen and dial.

        Args:
            me: This node's handshake.
            addresses: The `peers` option. Its nodes are the members until `set_members` is called.
            listen: The "host:port" to listen on.
            heartbeat_ms: The heartbeat interval, which determines the idle timeout.
            election_timeout_ms: The longest election timeout. The idle timeout is at least as long.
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
        self.member_lists: MemberListPort | None = None
        self._addresses = AddressBook(
            me.node_id, addresses, encrypted=certificates is not None, allow_plaintext=allow_plaintext
        )
        self._listen = listen
        self._idle_timeout_seconds = max(idle_timeout_seconds(heartbeat_ms), election_timeout_ms / 1000)
        # Independent of the election timeout, because a peer can have a shorter one.
        self._keepalive_seconds = idle_timeout_seconds(heartbeat_ms) / 4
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
        self._tasks: set[asyncio.Task[None]] = set()
        self._dialling: dict[str, asyncio.Task[None]] = {}
        self._exchanging: set[str] = set()
        self._running = False
        self._listener: PeerListener | None = None
        self._checked_at = 0.0

    # ------------------------------------------------------------------ start and stop

    async def start(self) -> None:
        """Start listening, dialling and monitoring. Raises TransportError for an unusable or disallowed address."""
        self._addresses.configure()
        self._loop = asyncio.get_running_loop()
        self._checked_at = self._loop.time()
        self._listener = await listen_for_peers(self._accepted, self._listen, self._certificates, self._allow_plaintext)
        if self._certificates is not None:
            self._start_task(partial(renew_certificates, self._certificates, self._listener))
        self._running = True
        self._start_dialling()
        self._start_task(self._watch)

    def set_addresses(self, addresses: Mapping[str, str]) -> None:
        """Dial these addresses from now on, keeping existing connections. Raises TransportError."""
        self._addresses.configure(addresses)

    def _start_dialling(self) -> None:
        for name in self.peers:
            if self._running and self.me.node_id > name and name not in self._dialling:
                self._dialling[name] = self._start_task(partial(self._dial, name))

    def _start_task(self, work: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[None]:
        async def run() -> None:
            try:
                await work()
            except asyncio.CancelledError:
                raise
            except BaseException as error:
                self._fatal(f"a task of the peer transport failed: {error!r}", error)

        task = asyncio.create_task(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def destroy(self) -> None:
        """Close everything immediately, without calling Raft's callbacks."""
        self.setOnMessageReceivedCallback(None)
        self.setOnNodeConnectedCallback(None)
        self.setOnNodeDisconnectedCallback(None)
        self._running = False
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

    def flush(self) -> None:
        """Write the messages that would otherwise wait for the next iteration of the event loop."""
        for connection in self._connections.values():
            connection.flush()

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

    # ------------------------------------------------------------------ members

    def set_members(self, addresses: Mapping[str, str]) -> None:
        """Connect to exactly these members from now on. The values are their replicated addresses."""
        self._addresses.set_members(addresses)
        for name in self.peers.keys() - addresses.keys():
            if name in self._dialling:
                self._dialling.pop(name).cancel()
            for connection in [*self._connections.values(), *self._unidentified]:
                if connection.dialled == name or connection is self._connections.get(name):
                    connection.close("it was removed from the cluster")
        self.peers = {name: Node(name) for name in addresses if name != self.me.node_id}
        self._start_dialling()

    def address_of(self, node_id: str) -> str | None:
        """Return the "host:port" at which this node reaches a member, or None if it is unknown."""
        return self._addresses.address(node_id)

    def is_address_verified(self, node_id: str) -> bool:
        """Return False for an added member until it has responded to an exchange at one of its addresses."""
        return self._addresses.is_verified(node_id)

    def check_address(self, node_id: str, address: str) -> None:
        """Raise TransportError if this node may not connect to a member at this address."""
        self._addresses.check(node_id, address)

    def member_list(self) -> MemberList | None:
        """Return the newest member list, or None before Raft has started."""
        return None if self.member_lists is None else self.member_lists.newest()

    def exchange_members(self, node_id: str) -> None:
        """Exchange member lists with a node in the background, unless an exchange is in progress."""
        if self._running and node_id not in self._exchanging:
            self._exchanging.add(node_id)
            self._start_task(partial(self._exchange, node_id))

    async def _exchange(self, name: str) -> None:
        assert self.member_lists is not None
        context = None if self._certificates is None else self._certificates.client
        frame = members_frame(self.me.cluster_id, self.me.node_id, self.member_lists.newest())
        for address in self._addresses.addresses(name):
            with suppress(RequestError, handshake.HandshakeError):
                response = await request(name, address, context, frame, EXCHANGE_SECONDS)
                sender, members = read_members(response, self.me.cluster_id)
                self.member_lists.receive(members)
                if sender == name:
                    self._addresses.on_reached(name, address)
                    break
        else:
            if name in self._connections:  # otherwise, the node that dials logs why the two cannot connect
                tried = " or ".join(self._addresses.addresses(name))
                self._warnings.warn(
                    name, f"it has called this node, but does not respond at {tried}: correct that address"
                )
        self._exchanging.discard(name)

    def _respond_with_members(self, connection: Connection, frame: object) -> None:
        assert self.member_lists is not None
        names = None if connection.certificate is None else connection.certificate.names
        sender, members = read_members(frame, self.me.cluster_id, names)
        # A node with a leader learns of new members from the log, and need not trust one that it does not know.
        if sender in self.peers or not self.member_lists.has_leader:
            self.member_lists.receive(members)
        response = members_frame(self.me.cluster_id, self.me.node_id, self.member_lists.newest())
        connection.close(OTHER_SIDE_CLOSED, encode_frame(response))  # this reason is not logged

    # ------------------------------------------------------------------ opening connections

    def _accepted(self) -> Connection:
        return Connection(self, None, HANDSHAKE_FRAME_BYTES)

    async def _dial(self, name: str) -> NoReturn:
        shortest, longest = REDIAL_SECONDS
        pause = shortest
        while True:
            address = self._addresses.address(name)
            if address is None or (parsed := parse_address(address)) is None:
                self._warnings.warn(name, "failed to connect: its address is unknown; add it to `peers`")
                await asyncio.sleep(longest)
                continue
            connection = Connection(self, name, MAX_FRAME_BYTES)
            context = None if self._certificates is None else self._certificates.client
            try:
                async with asyncio.timeout(DIAL_SECONDS):
                    await dial(connection, name, parsed, context)
            except (OSError, TimeoutError) as error:
                self._warnings.warn(name, f"failed to connect to {address}: {str(error) or 'timed out'}")
            else:
                await connection.closed.wait()
            if connection.info is None:
                self._addresses.on_failed(name)
            else:
                pause = shortest
            await asyncio.sleep(pause)
            pause = min(2 * pause, longest)

    def _opened(self, connection: Connection) -> None:
        if connection.dialled is None and len(self._unidentified) >= UNIDENTIFIED_MAX:
            connection.close(f"{UNIDENTIFIED_MAX} other connections are waiting for a handshake")
            return
        if connection.dialled is not None and connection.dialled not in self.peers:
            connection.close("it was removed from the cluster")
            return
        self._unidentified.add(connection)
        if connection.dialled is not None:
            connection.send(encode_frame(self.boot_history.hello(self.me)))

    def _handle_first_frame(self, connection: Connection, frame: object) -> None:
        """Accept a handshake, respond to a request, or close the connection."""
        try:
            if connection.dialled is None and self.member_lists is not None and is_members_frame(frame):
                self._respond_with_members(connection, frame)
                return
            if connection.dialled is None and self._try_responder(connection, frame):
                return
            # Only the greater ID dials, so that a pair never has two connections that replace each other.
            expected = {connection.dialled} if connection.dialled else {n for n in self.peers if n > self.me.node_id}
            names = None if connection.certificate is None else connection.certificate.names
            info = handshake.check_hello(frame, self.me, expected, names, self.peer_info)
            self._check_not_replaced(info)
        except handshake.HandshakeError as error:
            connection.close(f"refused: {error}", encode_frame(handshake.refusal_frame(str(error))))
            return
        outdated = self.boot_history.detect_rollback(info)
        if outdated is not None:
            connection.close(f"refused: {outdated}", encode_frame(handshake.outdated_frame(outdated)))
            return
        self._accept(connection, info)

    def _check_not_replaced(self, info: PeerInfo) -> None:
        """Reject a removed node whose ID was added again, because it would take its successor's connection."""
        members = self.member_list()
        if members is not None and members.has_replaced(info.node_id, info.incarnation, info.joined_index):
            raise handshake.HandshakeError(
                f"this data directory of {info.node_id} was removed from the cluster, and another node was added with "
                "its ID: stop the node that uses it"
            )

    def _try_responder(self, connection: Connection, frame: object) -> bool:
        if self._responder is None or (isinstance(frame, list) and frame[:1] == [handshake.HELLO]):
            return False
        if connection.certificate is not None and connection.certificate.names.isdisjoint(self._addresses.members):
            raise handshake.HandshakeError("the certificate does not name a member: see `runstate member add`")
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
        interval = self._keepalive_seconds
        while True:
            await asyncio.sleep(interval)
            self._close_all_if_paused()
            self._checked_at = self._loop.time()
            # Read pending data first, so that a late event loop is not mistaken for a silent peer.
            await _full_pass()
            now = self._loop.time()
            for connection in [*self._connections.values(), *self._unidentified]:
                if self._checked_at - connection.heard_at > self._idle_timeout_seconds:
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
