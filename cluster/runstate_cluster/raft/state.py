"""This node's Raft state and log, as the rest of the package uses them.

PySyncObj holds the term, vote, role, leader and commit index, and `Engine.consensus` asks it for decisions. The engine
adds the role changes that timeouts and snapshots cause, the apply loop, and the connection to the transport.

A broken invariant stops the node: the term never falls; applied <= commit <= last, and the first two never fall; a term
has one leader.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

from pysyncobj.node import Node

from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.syncobj.consensus import Consensus
from runstate_cluster.raft.syncobj.log import LogView
from runstate_cluster.raft.syncobj.node import Peer, RaftNode
from runstate_cluster.raft.syncobj.node import Role as Role
from runstate_cluster.runtime.fatal import InvariantViolation
from runstate_cluster.runtime.interfaces import LogRecord, Message, TransportPort, WalPort
from runstate_cluster.runtime.metrics import Metrics

NO_OP = 0x01  # PySyncObj's own command type: the first entry of a leadership
ENTRY = 0x20  # our only command type, for ever: what follows is an entry of statemachine.entry
GENESIS_INDEX = 1
READ_ENTRIES = 64  # read from the journal at a time, to apply them
READ_BYTES = 1 << 20

_ROLES = tuple(Role)


class Listener(Protocol):
    """Whom the engine tells of the network."""

    def on_message(self, node_id: str, message: Message) -> None: ...
    def on_connected(self, node_id: str) -> None: ...
    def on_disconnected(self, node_id: str) -> None: ...


class RaftState:
    """The Raft state of this node and its log."""

    def __init__(
        self,
        quorum: Quorum,
        peer_ids: Sequence[str],
        journal: WalPort,
        transport: TransportPort,
        listener: Listener,
        applied_index: int = 0,
    ) -> None:
        """journal: holds at least one entry. Its commit index is a hint from an earlier life and is believed.

        applied_index: of the entry that the machine's image ends with, which the log holds; 0 for a new machine.
        """
        if not len(journal):
            raise InvariantViolation("the journal is empty: it must begin with genesis or the entry of an image")
        if applied_index and not journal.first_index <= applied_index <= journal.last_index:
            raise InvariantViolation(f"the state is that of entry {applied_index}, which is not in the log")
        self.node_id = quorum.node_id
        self.wal = journal
        self.applied_index = applied_index
        self._peers = {peer: Node(peer) for peer in peer_ids if peer != self.node_id}
        self.peer_ids: tuple[str, ...] = tuple(sorted(self._peers))
        commit_index = min(max(journal.getRaftCommitIndex(), applied_index, GENESIS_INDEX), journal.last_index)
        self._raft = RaftNode(self.node_id, LogView(journal, commit_index))
        self.consensus = Consensus(self._raft, quorum)
        self._transport = transport
        self._connected: set[str] = set()
        self._listen(listener)
        self._leaders: tuple[int, str | None] = (self.term, None)  # the latest term and who leads it
        self._order = self.applied_index, self.commit_index  # as it was checked last

    # ------------------------------------------------------------------ state

    @property
    def term(self) -> int:
        return self._raft.term

    @property
    def voted_for(self) -> str | None:
        return self._raft.voted_for

    @property
    def role(self) -> Role:
        return _ROLES[self._raft.role]

    @property
    def is_leader(self) -> bool:
        return self._raft.role == Role.LEADER

    @property
    def leader_id(self) -> str | None:
        leader = self._raft.leader
        return None if leader is None else leader.id

    @property
    def commit_index(self) -> int:
        return self._raft.commit_index

    @property
    def no_op_index(self) -> int:
        """Where this node's latest leadership began; what it commits counts from here."""
        return self._raft.no_op_index or 0

    def is_connected(self, node_id: str) -> bool:
        return node_id in self._connected

    # ------------------------------------------------------------------ term, vote and role

    def adopt_term(self, term: int) -> None:
        """A higher term was seen: follow it, without a leader or a vote yet."""
        if term <= self.term:
            raise InvariantViolation(f"term {self.term} would fall to {term}")
        self._raft.set_term(term)
        self.step_down()

    def step_down(self) -> None:
        """Be a follower that knows no leader."""
        self._raft.role = Role.FOLLOWER
        self._raft.leader = None

    def follow(self, leader_id: str) -> None:
        """leader_id: who sent append-entries of the current term."""
        self._record_leader(leader_id)
        self._raft.role = Role.FOLLOWER
        self._raft.leader = Peer(leader_id)

    def clear_leader(self) -> None:
        """Nothing was heard from the leader for too long."""
        self._raft.leader = None

    def become_leader(self) -> None:
        """Begin a leadership: the no-op entry is appended, so that earlier terms' entries can be committed."""
        if self.role is not Role.CANDIDATE or self.wal.durable_term != self.term:
            raise InvariantViolation(f"leadership of term {self.term} without a durable candidacy")
        self._record_leader(self.node_id)
        self._raft.become_leader()

    def _record_leader(self, leader_id: str) -> None:
        term, known = self._leaders
        if term == self.term and known not in (None, leader_id):
            raise InvariantViolation(f"term {term} has two leaders, {known} and {leader_id}")
        self._leaders = (self.term, leader_id)

    # ------------------------------------------------------------------ the log

    @property
    def first_index(self) -> int:
        return self.wal.first_index

    @property
    def last_index(self) -> int:
        return self.wal.last_index

    @property
    def last_term(self) -> int:
        return self.wal.last_term

    def term_at(self, index: int) -> int:
        return self.wal.term_at(index)

    def records(self, index: int, count: int, max_bytes: int) -> list[LogRecord]:
        """Log entries from index on: at most count, and once there is one, at most max_bytes of commands."""
        return self.wal.entries(index, count, max_bytes)

    def append(self, entry: bytes) -> int:
        """Add one entry of this leadership to the log. Returns its index."""
        if not self.is_leader:
            raise InvariantViolation("a node that does not lead would append to the log")
        index = self.last_index + 1
        self.wal.add(bytes((ENTRY,)) + entry, index, self.term)
        return index

    def compact_to(self, index: int) -> None:
        """Remove what is before index from the log. It must be in a durable image."""
        if not self.first_index <= index <= self.applied_index:
            raise InvariantViolation(
                f"the log from {self.first_index} on would be trimmed to {index}, {self.applied_index} is applied"
            )
        self.wal.deleteEntriesTo(index - self.wal.first_index)

    def advance_to_snapshot(self, index: int) -> None:
        """The state is that of the entry at index now, by an image. The log holds that entry."""
        if index <= self.commit_index or not self.first_index <= index <= self.last_index:
            raise InvariantViolation(
                f"an image of entry {index} would follow {self.commit_index}, the log has {self.first_index} to "
                f"{self.last_index}"
            )
        self._raft.set_commit_index(index)
        self.applied_index = index

    def last_entry(self) -> bytes | None:
        """The last entry that is not applied yet, without its command byte; None if there is none but no-ops."""
        for index in range(self.last_index, self.applied_index, -1):
            command = self.records(index, 1, READ_BYTES)[0][0]
            if command[0] == ENTRY:
                return command[1:]
        return None

    # ------------------------------------------------------------------ commit and apply

    def update_metrics(self, metrics: Metrics) -> None:
        """Say where this node is."""
        metrics.term, metrics.is_leader, metrics.last_index = self.term, int(self.is_leader), self.last_index
        metrics.commit_index, metrics.applied_index = self.commit_index, self.applied_index

    def check_order(self) -> None:
        """Once a turn."""
        before, now = self._order, (self.applied_index, self.commit_index)
        if not (before[0] <= now[0] <= now[1] <= self.last_index and before[1] <= now[1]):
            raise InvariantViolation(
                f"applied and commit index were {before}, are {now}, and the log ends at {self.last_index}"
            )
        self._order = now

    def apply_committed(self, apply: Callable[[int, int, bytes], None], go_on: Callable[[], bool]) -> None:
        """Call apply(index, term, command) for committed entries, in order, once each, while go_on() is true."""
        for command, index, term in self._committed():
            apply(index, term, command)
            self.applied_index = index
            if not go_on():
                return

    def _committed(self) -> Iterator[LogRecord]:
        while self.applied_index < self.commit_index:
            start = self.applied_index + 1
            yield from self.records(start, min(READ_ENTRIES, self.commit_index - start + 1), READ_BYTES)

    # ------------------------------------------------------------------ the network

    def _listen(self, listener: Listener) -> None:
        def connected(node: Node) -> None:
            self._connected.add(node.id)
            listener.on_connected(node.id)

        def disconnected(node: Node) -> None:
            self._connected.discard(node.id)
            listener.on_disconnected(node.id)

        self._transport.setOnNodeConnectedCallback(connected)
        self._transport.setOnNodeDisconnectedCallback(disconnected)
        self._transport.setOnMessageReceivedCallback(lambda node, message: listener.on_message(node.id, message))

    def send(self, node_id: str, message: Message) -> bool:
        """Returns whether the message is on its way; False when there is no connection."""
        return self._transport.send(self._peers[node_id], message)
