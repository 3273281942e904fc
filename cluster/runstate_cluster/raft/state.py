"""This node's Raft state and log, as the rest of the package uses them.

PySyncObj holds the term, vote, role, leader and commit index, and `RaftState.consensus` asks it for decisions.
`RaftState` adds the role changes that timeouts and snapshots cause, the apply loop, and the link to the transport.

Invariants, whose violation stops the node:

- The term never decreases, and each term has at most one leader.
- applied index <= commit index <= last index, and the first two never decrease.
"""

from collections.abc import Callable, Iterable, Iterator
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

NO_OP = 0x01  # PySyncObj's command type for a leader's first entry
ENTRY = 0x20  # the only other command type; `runstate_statemachine.schema.log_entry` defines the payload
GENESIS_INDEX = 1
READ_ENTRIES = 64  # batch size for reading committed entries from the WAL
READ_BYTES = 1 << 20

_ROLES = tuple(Role)


class Listener(Protocol):
    """Receives connection events and messages from the transport."""

    def on_message(self, node_id: str, message: Message) -> None: ...
    def on_connected(self, node_id: str) -> None: ...
    def on_disconnected(self, node_id: str) -> None: ...


class RaftState:
    """The Raft state of this node and its log."""

    def __init__(
        self,
        quorum: Quorum,
        peer_ids: Iterable[str],
        wal: WalPort,
        transport: TransportPort,
        listener: Listener,
        applied_index: int = 0,
    ) -> None:
        """Load the state from the WAL.

        Args:
            wal: Must hold at least one entry. Its stored commit index is trusted.
            applied_index: The last index of the loaded snapshot, which the log must contain, or 0 without a snapshot.
        """
        if not len(wal):
            raise InvariantViolation("the WAL is empty: it must start with genesis or the last entry of a snapshot")
        if applied_index and not wal.first_index <= applied_index <= wal.last_index:
            raise InvariantViolation(f"the snapshot ends with entry {applied_index}, which is not in the log")
        self.node_id = quorum.node_id
        self.wal = wal
        self.applied_index = applied_index
        self.set_peers(peer_ids)
        commit_index = min(max(wal.getRaftCommitIndex(), applied_index, GENESIS_INDEX), wal.last_index)
        self._raft = RaftNode(self.node_id, LogView(wal, commit_index))
        self.consensus = Consensus(self._raft, quorum)
        self._transport = transport
        self._connected: set[str] = set()
        self._listen(listener)
        self._leaders: tuple[int, str | None] = (self.term, None)  # the latest term and its leader
        self._order = self.applied_index, self.commit_index  # at the last `check_order`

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
        """The index of the first entry of this node's latest leadership."""
        return self._raft.no_op_index or 0

    def is_connected(self, node_id: str) -> bool:
        return node_id in self._connected

    # ------------------------------------------------------------------ term, vote and role

    def adopt_term(self, term: int) -> None:
        """Become a follower in a higher term, with no vote and no known leader."""
        if term <= self.term:
            raise InvariantViolation(f"cannot adopt term {term}: the current term is {self.term}")
        self._raft.set_term(term)
        self.step_down()

    def step_down(self) -> None:
        """Become a follower with no known leader."""
        self._raft.role = Role.FOLLOWER
        self._raft.leader = None

    def follow(self, leader_id: str) -> None:
        """Become a follower of the leader of the current term."""
        self._record_leader(leader_id)
        self._raft.role = Role.FOLLOWER
        self._raft.leader = Peer(leader_id)

    def clear_leader(self) -> None:
        """Clear the known leader after an election timeout."""
        self._raft.leader = None

    def become_leader(self) -> None:
        """Take the leader role and append the no-op entry, which lets entries of earlier terms commit."""
        if self.role is not Role.CANDIDATE or self.wal.durable_term != self.term:
            raise InvariantViolation(f"cannot lead term {self.term} without a durable candidacy")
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
        """Return up to `count` entries from `index`, limited to `max_bytes` of commands but at least one entry."""
        return self.wal.entries(index, count, max_bytes)

    def append(self, entry: bytes) -> int:
        """Append an entry as the leader, and return its index."""
        if not self.is_leader:
            raise InvariantViolation("cannot append to the log: this node is not the leader")
        index = self.last_index + 1
        self.wal.add(bytes((ENTRY,)) + entry, index, self.term)
        return index

    def compact_to(self, index: int) -> None:
        """Remove the entries before `index`. A durable snapshot must cover them."""
        if not self.first_index <= index <= self.applied_index:
            raise InvariantViolation(
                f"cannot compact the log to {index}: first index {self.first_index}, applied {self.applied_index}"
            )
        self.wal.deleteEntriesTo(index - self.wal.first_index)

    def advance_to_snapshot(self, index: int) -> None:
        """Set the commit and applied indexes to those of an installed snapshot. The log must contain that entry."""
        if index <= self.commit_index or not self.first_index <= index <= self.last_index:
            raise InvariantViolation(
                f"cannot install a snapshot at index {index}: the commit index is {self.commit_index} and "
                f"the log has entries {self.first_index} to {self.last_index}"
            )
        self._raft.set_commit_index(index)
        self.applied_index = index

    def last_entry(self) -> bytes | None:
        """Return the last unapplied entry that is not a no-op, without its command byte, or None."""
        for index in range(self.last_index, self.applied_index, -1):
            command = self.records(index, 1, READ_BYTES)[0][0]
            if command[0] == ENTRY:
                return command[1:]
        return None

    # ------------------------------------------------------------------ commit and apply

    def update_metrics(self, metrics: Metrics) -> None:
        metrics.term, metrics.is_leader, metrics.last_index = self.term, int(self.is_leader), self.last_index
        metrics.commit_index, metrics.applied_index = self.commit_index, self.applied_index

    def check_order(self) -> None:
        """Check the invariants on the applied, commit and last indexes. Called in every iteration."""
        before, now = self._order, (self.applied_index, self.commit_index)
        if not (before[0] <= now[0] <= now[1] <= self.last_index and before[1] <= now[1]):
            raise InvariantViolation(
                f"applied and commit index were {before}, are {now}, and the log ends at {self.last_index}"
            )
        self._order = now

    def apply_committed(self, apply: Callable[[int, int, bytes], None], should_continue: Callable[[], bool]) -> None:
        """Call `apply(index, term, command)` once for each committed entry, in order, while `should_continue()`."""
        for command, index, term in self._committed():
            apply(index, term, command)
            self.applied_index = index
            if not should_continue():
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

    def set_peers(self, node_ids: Iterable[str]) -> None:
        """Replace the nodes that this node exchanges messages with."""
        self._peers = {peer: Node(peer) for peer in node_ids if peer != self.node_id}
        self.peer_ids: tuple[str, ...] = tuple(sorted(self._peers))

    def send(self, node_id: str, message: Message) -> bool:
        """Send a message. Returns False if the node is not connected, or is no longer a peer."""
        peer = self._peers.get(node_id)
        return peer is not None and self._transport.send(peer, message)
