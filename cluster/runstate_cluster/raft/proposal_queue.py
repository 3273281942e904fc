"""What waits at the leader to become log entries: acceptance in order, bounds, group commit.

Everything that waits in one turn becomes one entry, urgent operations first: at most ENTRY_OPERATIONS operations or
ENTRY_BYTES, a larger operation alone, and at most IN_FLIGHT entries not yet committed. What waits is bounded; a third
of the room is kept for urgent operations, so that renewals pass when new work does not.

Invariants: an operation that was proposed for a term is appended in that term or never; one (node, session, sequence)
is appended at most once in a term, however often it is sent; what is refused was never appended and never will be
under that term, also if it is sent again.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from runstate_cluster.raft.clocks import LeaseClock, WallClock
from runstate_cluster.raft.messages import ProposalRejection, Propose
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime.interfaces import Clocks
from runstate_cluster.runtime.metrics import Metrics
from runstate_statemachine.schema.log_entry import Origin, encode_entry

MAX_ENTRY_OPERATIONS = 512
MAX_ENTRY_BYTES = 256 << 10
MAX_IN_FLIGHT = 2
MAX_QUEUED_OPERATIONS = 32_768
MAX_QUEUED_BYTES = 64 << 20

NOT_LEADER = "not the leader of that term"
QUEUE_FULL = "too much waits at the leader"


@dataclass
class _Session:
    """What this leader had from one proposing process in this term."""

    highest: int = -1  # sequences arrive in order; up to here all were accepted or refused
    rejected: set[int] = field(default_factory=set)


class Capacity:
    """A bound on count and bytes, a third of each kept for urgent operations."""

    def __init__(self, operations: int, size_bytes: int) -> None:
        self._operations = operations
        self._bytes = size_bytes
        self.operations = 0
        self.bytes = 0

    def fits(self, size_bytes: int, urgent: bool) -> bool:
        """Whether there is room; what is alone always has it."""
        share = 3 if urgent else 2
        full = 3 * self.operations >= share * self._operations or 3 * (self.bytes + size_bytes) > share * self._bytes
        return not full or not self.operations

    def try_add(self, size_bytes: int, urgent: bool) -> bool:
        """Returns whether there was room; then it is taken."""
        fits = self.fits(size_bytes, urgent)
        if fits:
            self.add(size_bytes)
        return fits

    def add(self, size_bytes: int) -> None:
        """Take it, whether there is room or not."""
        self.operations += 1
        self.bytes += size_bytes

    def remove(self, size_bytes: int) -> None:
        self.operations -= 1
        self.bytes -= size_bytes


class ProposalQueue:
    """give_back: called with the sequences of this node's own operations that end here unappended.

    entropy: 16 random bytes for an entry. await_applied: called with a node and the index of an entry that has
    operations of it, so that it hears at once when that is committed.
    """

    def __init__(
        self,
        engine: RaftState,
        outbox: Outbox,
        clocks: Clocks,
        lease_clock: LeaseClock,
        wall_clock: WallClock,
        metrics: Metrics,
        *,
        session: int,
        entropy: Callable[[], bytes],
        give_back: Callable[[list[int]], None],
        await_applied: Callable[[str, int], None],
    ) -> None:
        self._state = engine
        self._outbox = outbox
        self._clocks = clocks
        self._lease_clock = lease_clock
        self._wall_clock = wall_clock
        self._metrics = metrics
        self._session = session
        self._entropy = entropy
        self._return_unappended = give_back
        self._await_applied = await_applied
        self._urgent: deque[tuple[Origin, bytes]] = deque()
        self._normal: deque[tuple[Origin, bytes]] = deque()
        self._capacity = Capacity(MAX_QUEUED_OPERATIONS, MAX_QUEUED_BYTES)
        self._sessions: dict[tuple[str, int], _Session] = {}
        self._in_flight: deque[tuple[int, float]] = deque()  # (index, appended at)
        self.paused = False  # while leadership is being handed over
        self.exhausted: str | None = None  # why no new work is taken: there is too little disk space

    # ------------------------------------------------------------------ acceptance

    def offer(self, sequence: int, urgent: bool, operation: bytes) -> bool:
        """An operation of this node itself, which leads. Returns False when there is no room."""
        return self._accept((self._state.node_id, self._session, sequence), urgent, operation)

    def on_propose(self, node_id: str, frame: Propose) -> None:
        """Operations of another node: taken in if this node leads their very term, else refused."""
        engine = self._state
        if not engine.is_leader or frame.term != engine.term:
            sequences = [sequence for sequence, _, _ in frame.operations]
            self._reject(node_id, frame.term, frame.session, sequences, NOT_LEADER)
            return
        session = self._sessions.setdefault((node_id, frame.session), _Session())
        if session.rejected:
            session.rejected = {sequence for sequence in session.rejected if sequence >= frame.floor}
        refused: list[int] = []
        exhausted: list[int] = []
        for sequence, urgent, operation in frame.operations:
            barred = self.exhausted is not None and not urgent
            if sequence > session.highest:
                session.highest = sequence
                if barred or not self._accept((node_id, frame.session, sequence), urgent, operation):
                    session.rejected.add(sequence)
            if sequence in session.rejected:
                (exhausted if barred else refused).append(sequence)
        if refused:
            self._metrics.operations_refused += len(refused)
            self._reject(node_id, frame.term, frame.session, refused, QUEUE_FULL)
        if exhausted:
            self._reject(node_id, frame.term, frame.session, exhausted, self.exhausted or "", exhausted=True)

    def _accept(self, origin: Origin, urgent: bool, operation: bytes) -> bool:
        if not self._capacity.try_add(len(operation), urgent):
            return False
        (self._urgent if urgent else self._normal).append((origin, operation))
        return True

    def _reject(
        self, node_id: str, term: int, session: int, sequences: list[int], reason: str, exhausted: bool = False
    ) -> None:
        self._outbox.put(node_id, ProposalRejection(self._state.term, term, session, sequences, reason, exhausted))

    # ------------------------------------------------------------------ entries

    @property
    def is_idle(self) -> bool:
        """Whether nothing waits and nothing is on its way."""
        return not self._in_flight and not self._capacity.operations

    def start_leading(self) -> None:
        """A leadership of this node begins."""
        self._sessions.clear()
        self._in_flight.clear()
        self.paused = False

    def stop_leading(self, term: int) -> None:
        """The leadership of `term` ended: what still waits was not appended and is given back."""
        waiting = [*self._urgent, *self._normal]
        self._urgent.clear()
        self._normal.clear()
        self._capacity = Capacity(MAX_QUEUED_OPERATIONS, MAX_QUEUED_BYTES)
        by_session: dict[tuple[str, int], list[int]] = {}
        for (node_id, session, sequence), _ in waiting:
            by_session.setdefault((node_id, session), []).append(sequence)
        for (node_id, session), sequences in by_session.items():
            if node_id == self._state.node_id:
                self._return_unappended(sequences)
            else:
                self._reject(node_id, term, session, sequences, NOT_LEADER)
        self.start_leading()

    def withdraw(self, sequences: set[int]) -> set[int]:
        """Take back operations of this node. Returns which were still here, so that they never are appended."""
        found: set[int] = set()
        for line in (self._urgent, self._normal) if sequences else ():
            kept = []
            for origin, operation in line:
                if origin[0] == self._state.node_id and origin[2] in sequences:
                    found.add(origin[2])
                    self._capacity.remove(len(operation))
                else:
                    kept.append((origin, operation))
            line.clear()
            line.extend(kept)
        return found

    def append(self) -> None:
        """Make entries of what waits, as far as the bound on entries in flight allows."""
        while self._capacity.operations and len(self._in_flight) < MAX_IN_FLIGHT and not self.paused:
            taken: list[tuple[Origin, bytes]] = []
            size = 0
            for line in (self._urgent, self._normal):
                while line and len(taken) < MAX_ENTRY_OPERATIONS:
                    length = len(line[0][1])
                    if taken and size + length > MAX_ENTRY_BYTES:
                        break
                    taken.append(line.popleft())
                    size += length
                    self._capacity.remove(length)
            self._append([operation for _, operation in taken], [origin for origin, _ in taken])

    def append_empty(self) -> None:
        """An entry without operations, for due work."""
        self._append([], [])

    def append_alone(self, operation: bytes) -> None:
        """An entry of one operation of the cluster itself, which nobody waits for."""
        self.append_internal([operation])

    def append_internal(self, operations: list[bytes]) -> int:
        """An entry of operations of the cluster itself, which nobody waits for. Returns its index."""
        return self._append(operations, [("", 0, 0)] * len(operations))

    def _append(self, operations: list[bytes], origins: list[Origin]) -> int:
        now = self._clocks.monotonic()
        lease_now_ms, wall_now_ms = self._lease_clock.stamp(now), self._wall_clock.stamp(now)
        index = self._state.append(encode_entry(lease_now_ms, wall_now_ms, self._entropy(), operations, origins))
        self._in_flight.append((index, now))
        for node_id in {origin[0] for origin in origins}:
            self._await_applied(node_id, index)
        self._metrics.entries_proposed += 1
        self._metrics.operations_proposed += len(operations)
        return index

    def on_commit(self, now: float) -> None:
        """The commit index rose: room for further entries."""
        commit_index = self._state.commit_index
        while self._in_flight and self._in_flight[0][0] <= commit_index:
            self._metrics.commit_seconds.observe(now - self._in_flight.popleft()[1])
