"""A TCP-like network between nodes in one process, in virtual time.

Messages on a connection arrive in order or not at all. Connections break and are redialed, and an old connection's
messages may arrive after the new one's. Like the real transport, the receiver drops messages from a replaced
connection. A blocked direction delays all messages until it is unblocked, as retransmission does. A dead connection
silently carries nothing, until a node's idle timeout closes it and redials.

Two nodes connect only if each has the other as a peer, and the one with the greater ID dials. A request for a member
list uses a connection of its own, which any node may open.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeVar

from runstate_cluster.runtime.interfaces import Message

if TYPE_CHECKING:
    from tests.cluster_simulation.harness.transport import SimulatedTransport

T = TypeVar("T")

SILENCE_S = 1.0
REQUEST_S = 2.0
RETRANSMIT_S = 0.2
REDIAL_S = 0.05
IN_ORDER_S = 1e-6  # minimum spacing, because simultaneous timers have no defined order


@dataclass(eq=False)
class Connection:
    """A connection between two nodes, identified by their IDs.

    Attributes:
        arrives_at: The arrival time of the last message in each direction.
        held: Messages delayed while their direction is blocked.
        dead: Whether all messages are silently lost.
    """

    ends: frozenset[str]
    arrives_at: dict[str, float] = field(default_factory=dict)
    held: dict[str, list[Message]] = field(default_factory=dict)
    heard_at: dict[str, float] = field(default_factory=dict)
    dead: bool = False

    def other(self, node_id: str) -> str:
        return next(iter(self.ends - {node_id}))


class Network:
    """The links between all nodes.

    Attributes:
        latency_s: The minimum and maximum message latency.
        slow: Latency overrides by direction (from, to).
        paused: The paused nodes, with the deliveries that wait for each.
    """

    def __init__(self, rng: random.Random, latency_s: tuple[float, float] = (0.0002, 0.002)) -> None:
        self.loop = asyncio.get_running_loop()
        self.rng = rng
        self.latency_s = latency_s
        self.slow: dict[tuple[str, str], tuple[float, float]] = {}
        self.transports: dict[str, SimulatedTransport] = {}
        self.blocked: set[tuple[str, str]] = set()  # (from, to)
        self.paused: dict[str, list[Callable[[], None]]] = {}
        self.watchers: list[Callable[[str, str, Message], None]] = []  # called for every message sent
        self.filters: list[Callable[[str, str, Message], bool]] = []  # return False to drop the message
        self._attempts: dict[frozenset[str], Connection] = {}  # the latest dial of each pair
        self.dropped = 0  # messages that arrived on a replaced connection
        self._ticker = self.loop.call_later(REDIAL_S, self._tick)

    def close(self) -> None:
        self._ticker.cancel()

    # ------------------------------------------------------------------ nodes

    def join(self, transport: SimulatedTransport) -> None:
        self.transports[transport.node_id] = transport

    def leave(self, transport: SimulatedTransport) -> None:
        """Close a node's connections. Its peers notice at once, or by idle timeout if the link is blocked."""
        node_id = transport.node_id
        if self.transports.get(node_id) is transport:
            del self.transports[node_id]
            for pair, attempt in self._attempts.items():
                attempt.dead |= node_id in pair
            for peer_id, connection in list(transport.current.items()):
                self._reset(connection, node_id, peer_id)
            transport.current.clear()

    def die(self, node_id: str) -> None:
        """Remove a crashed process, and drop its pending input and unsent output."""
        self.paused.pop(node_id, None)
        if node_id in self.transports:
            self.leave(self.transports[node_id])

    def pause(self, node_id: str) -> None:
        """Pause a process. Incoming messages are held until it resumes."""
        self.paused.setdefault(node_id, [])

    def resume(self, node_id: str) -> None:
        for act in self.paused.pop(node_id, []):
            act()

    def when_awake(self, node_id: str, act: Callable[[], None]) -> None:
        """Run the callback now, or when the paused node resumes."""
        if node_id in self.paused:
            self.paused[node_id].append(act)
        else:
            act()

    # ------------------------------------------------------------------ links

    def connection(self, a: str, b: str) -> Connection | None:
        """Return the connection to b that a considers current."""
        transport = self.transports.get(a)
        return None if transport is None else transport.current.get(b)

    def block(self, sender: str, receiver: str) -> None:
        """Block one direction until it is unblocked."""
        self.blocked.add((sender, receiver))

    def isolate(self, node_id: str) -> None:
        for other in [*self.transports, *self.paused]:
            if other != node_id:
                self.blocked |= {(node_id, other), (other, node_id)}

    def heal(self) -> None:
        """Unblock all directions and deliver the held messages."""
        self.blocked.clear()
        self.slow.clear()
        connections = {id(c): c for t in self.transports.values() for c in t.current.values()}
        for connection in connections.values():
            for sender, messages in list(connection.held.items()):
                connection.held[sender] = []
                for message in messages:
                    self._deliver_later(connection, sender, connection.other(sender), message)

    def break_link(self, a: str, b: str) -> bool:
        """Reset a connection, and return whether one existed.

        Messages in flight may be lost, and each side notices after its own delay.
        """
        connection = self.connection(a, b)
        if connection:
            connection.held.clear()
            self._reset(connection, a, b)
            self._reset(connection, b, a)
        return connection is not None

    def deaden(self, a: str, b: str) -> bool:
        """Silently drop all traffic on a connection, as after a NAT timeout, and return whether one existed.

        Both sides notice by idle timeout.
        """
        connection = self.connection(a, b)
        if connection:
            connection.dead = True
            connection.held.clear()
        return connection is not None

    def half_open(self, a: str, b: str) -> bool:
        """Close a's end without notifying b, and return whether a connection existed."""
        connection = self.connection(a, b)
        if connection:
            self.deaden(a, b)
            self.when_awake(a, lambda: self._drop(connection, a))
        return connection is not None

    def hang_up(self, transport: SimulatedTransport, peer_id: str) -> None:
        """Close a node's end of a connection, and notify the peer if the link allows it."""
        connection = transport.current[peer_id]
        transport.disconnected(peer_id, connection)
        self._reset(connection, transport.node_id, peer_id)

    def _reset(self, connection: Connection, sender: str, receiver: str) -> None:
        if (sender, receiver) not in self.blocked and not connection.dead:
            self.loop.call_later(
                self._latency(sender, receiver), self.when_awake, receiver, lambda: self._drop(connection, receiver)
            )

    def _drop(self, connection: Connection, node_id: str) -> None:
        transport = self.transports.get(node_id)
        if transport is not None:
            transport.disconnected(connection.other(node_id), connection)

    def _latency(self, sender: str, receiver: str) -> float:
        return self.rng.uniform(*self.slow.get((sender, receiver), self.latency_s))

    # ------------------------------------------------------------------ messages

    def send(self, connection: Connection, sender: str, receiver: str, message: Message) -> None:
        """Send a message. If the sender is in a blocking call, the message leaves when that call ends."""
        self.when_awake(sender, lambda: self._carry(connection, sender, receiver, message))

    def _carry(self, connection: Connection, sender: str, receiver: str, message: Message) -> None:
        for watch in self.watchers:
            watch(sender, receiver, message)
        if connection.dead or not all(keep(sender, receiver, message) for keep in self.filters):
            return
        if (sender, receiver) in self.blocked:
            connection.held.setdefault(sender, []).append(message)
        else:
            self._deliver_later(connection, sender, receiver, message)

    def _deliver_later(self, connection: Connection, sender: str, receiver: str, message: Message) -> None:
        at = max(
            self.loop.time() + self._latency(sender, receiver), connection.arrives_at.get(sender, 0.0) + IN_ORDER_S
        )
        connection.arrives_at[sender] = at
        self.loop.call_at(at, self._arrive, connection, sender, receiver, message)

    def _arrive(self, connection: Connection, sender: str, receiver: str, message: Message) -> None:
        def hand_over() -> None:
            transport = self.transports.get(receiver)
            if transport is not None and not connection.dead:
                self.dropped += transport.current.get(sender) is not connection
                connection.heard_at[receiver] = self.loop.time()
                transport.receive(sender, connection, message)

        self.when_awake(receiver, hand_over)

    def request(
        self, sender: str, receiver: str, respond: Callable[[SimulatedTransport], T], done: Callable[[T | None], None]
    ) -> None:
        """Send a request on a new connection. `done` gets the response, or None after a refusal or a timeout."""
        ends_at, process = self.loop.time() + REQUEST_S, self.transports.get(sender)
        waiting = [done]

        def finish(response: T | None) -> None:
            if waiting:
                waiting.pop()(response)

        def carry(source: str, target: str, arrive: Callable[[], None]) -> None:
            if self.transports.get(sender) is not process:
                return
            if not {(source, target), (target, source)} & self.blocked:
                self.loop.call_later(self._latency(source, target), self.when_awake, target, arrive)
            elif self.loop.time() < ends_at:
                self.loop.call_later(RETRANSMIT_S, carry, source, target, arrive)

        def serve() -> None:
            transport = self.transports.get(receiver)
            response = None if transport is None else respond(transport)
            carry(receiver, sender, lambda: finish(response))

        self.loop.call_at(ends_at, self.when_awake, sender, lambda: finish(None))
        self.when_awake(sender, lambda: carry(sender, receiver, serve))

    # ------------------------------------------------------------------ dialing and idle timeouts

    def _tick(self) -> None:
        self._ticker = self.loop.call_later(REDIAL_S, self._tick)
        now = self.loop.time()
        for node_id in sorted(self.transports):
            if node_id in self.paused:
                continue
            transport = self.transports[node_id]
            for peer_id in sorted(transport.nodes):
                connection = transport.current.get(peer_id)
                if connection is None:
                    if node_id > peer_id and transport.address_of(peer_id) is not None:
                        self._dial(node_id, peer_id)
                elif self._carries_keepalives(connection, peer_id, node_id):
                    connection.heard_at[node_id] = now
                elif now - connection.heard_at.get(node_id, now) > SILENCE_S:
                    self.hang_up(transport, peer_id)

    def _carries_keepalives(self, connection: Connection, sender: str, receiver: str) -> bool:
        is_open = not connection.dead and self.connection(sender, receiver) is connection
        return is_open and sender not in self.paused and (sender, receiver) not in self.blocked

    def _dial(self, node_id: str, peer_id: str) -> None:
        """Dial a peer, one attempt at a time. An unfinished attempt is abandoned after a timeout."""
        now = self.loop.time()
        ways = {(node_id, peer_id), (peer_id, node_id)}
        if peer_id not in self.transports or peer_id in self.paused or ways & self.blocked:
            return
        pair = frozenset((node_id, peer_id))
        before = self._attempts.get(pair)
        if before is not None and not before.dead and now - before.heard_at[peer_id] < SILENCE_S:
            return
        if before is not None:
            before.dead = True

        def done() -> None:
            if self._attempts.get(pair) is connection:
                del self._attempts[pair]

        self._attempts[pair] = connection = Connection(pair, heard_at={node_id: now, peer_id: now})
        self._greet(connection, node_id, peer_id, lambda: self._greet(connection, peer_id, node_id, done))

    def _greet(self, connection: Connection, sender: str, receiver: str, then: Callable[[], None]) -> None:
        """Send the peer handshake. From then on, the sender uses no other connection to this receiver."""
        info = self.transports[sender].hello()

        def refuse(reason: str) -> None:
            told = self.transports.get(sender)
            if told is not None and told.hello().lives == info.lives:
                told.refused(receiver, reason)

        def arrive() -> None:
            transport = self.transports.get(receiver)
            if transport is None or sender not in self.transports or connection.dead:
                return
            if not transport.accepts(info):
                self._reset(connection, receiver, sender)
                connection.dead = True
                return
            reason = transport.outdated(info)
            if reason is None:
                transport.connected(info, connection)
                then()
            else:
                connection.dead = True
                self.loop.call_later(self._latency(receiver, sender), self.when_awake, sender, lambda: refuse(reason))

        connection.arrives_at[sender] = at = self.loop.time() + self._latency(sender, receiver)
        self.loop.call_at(at, self.when_awake, receiver, arrive)
