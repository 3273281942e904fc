"""A TCP-like network between nodes in one process, in virtual time.

Messages on a connection arrive in order or not at all. Connections break and are redialed, and an old connection's
messages may arrive after the new one's. Like the real transport, the receiver drops messages from a replaced
connection. A blocked direction delays all messages until it is unblocked, as retransmission does. A dead connection
silently carries nothing, until a node's idle timeout closes it and redials.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from runstate_cluster.runtime.interfaces import Message

if TYPE_CHECKING:
    from tests.simulation.transport import SimulatedTransport

SILENCE_S = 1.0
REDIAL_S = 0.05
IN_ORDER_S = 1e-6  # timers of exactly the same moment have no order


@dataclass(eq=False)
class Connection:
    """Between two nodes, by id. arrives_at: when the last message of a direction arrives. held: while it is blocked.

    dead: whatever is sent on it is lost.
    """

    ends: frozenset[str]
    arrives_at: dict[str, float] = field(default_factory=dict)
    held: dict[str, list[Message]] = field(default_factory=dict)
    heard_at: dict[str, float] = field(default_factory=dict)
    dead: bool = False

    def other(self, node_id: str) -> str:
        return next(iter(self.ends - {node_id}))


class Network:
    """latency_s: bounds of the time that a message takes. slow: other bounds for a direction (from, to).

    paused: nodes whose process stands still, and what waits for each.
    """

    def __init__(self, rng: random.Random, latency_s: tuple[float, float] = (0.0002, 0.002)) -> None:
        self.loop = asyncio.get_running_loop()
        self.rng = rng
        self.latency_s = latency_s
        self.slow: dict[tuple[str, str], tuple[float, float]] = {}
        self.transports: dict[str, SimulatedTransport] = {}
        self.blocked: set[tuple[str, str]] = set()  # (from, to)
        self.paused: dict[str, list[Callable[[], None]]] = {}
        self.watchers: list[Callable[[str, str, Message], None]] = []  # see every message that is sent
        self.filters: list[Callable[[str, str, Message], bool]] = []  # False: the message is lost
        self._attempts: dict[frozenset[str], Connection] = {}  # the latest of each pair
        self.dropped = 0  # messages that came on a connection which was none any more
        self._ticker = self.loop.call_later(REDIAL_S, self._tick)

    def close(self) -> None:
        self._ticker.cancel()

    # ------------------------------------------------------------------ nodes

    def join(self, transport: SimulatedTransport) -> None:
        self.transports[transport.node_id] = transport

    def leave(self, transport: SimulatedTransport) -> None:
        """The process closes its connections: its peers hear of it unless the way is blocked, then by silence."""
        node_id = transport.node_id
        if self.transports.get(node_id) is transport:
            del self.transports[node_id]
            for pair, attempt in self._attempts.items():
                attempt.dead |= node_id in pair
            for peer_id, connection in list(transport.current.items()):
                self._reset(connection, node_id, peer_id)
            transport.current.clear()

    def die(self, node_id: str) -> None:
        """The process is gone, with whatever waited for it and what it had not sent yet."""
        self.paused.pop(node_id, None)
        if node_id in self.transports:
            self.leave(self.transports[node_id])

    def pause(self, node_id: str) -> None:
        """The process stands still; what arrives waits for it."""
        self.paused.setdefault(node_id, [])

    def resume(self, node_id: str) -> None:
        for act in self.paused.pop(node_id, []):
            act()

    def when_awake(self, node_id: str, act: Callable[[], None]) -> None:
        """Now, or when the node runs again."""
        if node_id in self.paused:
            self.paused[node_id].append(act)
        else:
            act()

    # ------------------------------------------------------------------ links

    def connection(self, a: str, b: str) -> Connection | None:
        """That a has to b, as far as a knows."""
        transport = self.transports.get(a)
        return None if transport is None else transport.current.get(b)

    def block(self, sender: str, receiver: str) -> None:
        """One direction carries nothing until it is unblocked."""
        self.blocked.add((sender, receiver))

    def isolate(self, node_id: str) -> None:
        for other in [*self.transports, *self.paused]:
            if other != node_id:
                self.blocked |= {(node_id, other), (other, node_id)}

    def heal(self) -> None:
        """Unblock everything; what was held back arrives now."""
        self.blocked.clear()
        self.slow.clear()
        connections = {id(c): c for t in self.transports.values() for c in t.current.values()}
        for connection in connections.values():
            for sender, messages in list(connection.held.items()):
                connection.held[sender] = []
                for message in messages:
                    self._deliver_later(connection, sender, connection.other(sender), message)

    def break_link(self, a: str, b: str) -> bool:
        """The connection is reset: what it carries is lost or not, each side hears of it in its own time.

        Returns whether there was one.
        """
        connection = self.connection(a, b)
        if connection:
            connection.held.clear()
            self._reset(connection, a, b)
            self._reset(connection, b, a)
        return connection is not None

    def deaden(self, a: str, b: str) -> bool:
        """The connection carries nothing more, as if something between had forgotten it. Both sides learn by silence.

        Returns whether there was one.
        """
        connection = self.connection(a, b)
        if connection:
            connection.dead = True
            connection.held.clear()
        return connection is not None

    def half_open(self, a: str, b: str) -> bool:
        """a closes the connection and b is not told. Returns whether there was one."""
        connection = self.connection(a, b)
        if connection:
            self.deaden(a, b)
            self.when_awake(a, lambda: self._drop(connection, a))
        return connection is not None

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
        """What a process sends while it is in a call that blocks leaves when the call has ended."""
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

    # ------------------------------------------------------------------ dialling and silence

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
                    if node_id > peer_id:
                        self._dial(node_id, peer_id)
                elif now - connection.heard_at.get(node_id, now) > SILENCE_S:
                    transport.disconnected(peer_id, connection)
                    self._reset(connection, node_id, peer_id)

    def _dial(self, node_id: str, peer_id: str) -> None:
        """One attempt at a time: an earlier one that came to nothing yet is given up after a while."""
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
        """The sender tells who it is, with nothing sent to this receiver on another connection from now on."""
        info = self.transports[sender].hello()

        def refuse(reason: str) -> None:
            told = self.transports.get(sender)
            if told is not None and told.hello().lives == info.lives:
                told.refused(receiver, reason)

        def arrive() -> None:
            transport = self.transports.get(receiver)
            if transport is None or sender not in self.transports or connection.dead:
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
