"""The leader's proposal queue: deduplication, backpressure and group commit.

The operations queued during one iteration become one log entry, urgent ones first. An entry holds at most
MAX_ENTRY_OPERATIONS operations or MAX_ENTRY_BYTES; a larger operation gets an entry of its own. The queue appends only
while fewer than MAX_IN_FLIGHT entries are uncommitted. It is bounded, and reserves a third of its capacity for urgent
operations, so that lease renewals succeed under overload. Membership changes wait in a lane of their own until
`replica.member_changes` lets one pass.

Invariants:

- An operation proposed for a term is appended in that term or never.
- Each (node, session, sequence number) is appended at most once per term, however often it is sent.
- A rejected operation has not been appended in that term and never will be, even if it is sent again.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.messages import ProposalRejection, Propose
from runstate_statemachine.membership.changes import OPERATOR_CHANGES
from runstate_statemachine.schema.log_entry import Origin, encode_entry

MAX_ENTRY_OPERATIONS = 128  # a node does nothing else while it applies an entry
MAX_ENTRY_BYTES = 256 << 10
MAX_IN_FLIGHT = 2
MAX_QUEUED_OPERATIONS = 32_768
MAX_QUEUED_BYTES = 64 << 20

NOT_LEADER = "not the leader of that term"  # part of the wire format: peers compare this text
QUEUE_FULL = "the leader's proposal queue is full"


@dataclass
class _Session:
    """The deduplication state of one proposing process in this term."""

    highest: int = -1  # sequence numbers arrive in order; all up to this one were accepted or rejected
    rejected: set[int] = field(default_factory=set)


class Capacity:
    """A limit on the number and total size of operations. A third of each is reserved for urgent operations."""

    def __init__(self, operations: int, size_bytes: int) -> None:
        self._operations = operations
        self._bytes = size_bytes
        self.operations = 0
        self.bytes = 0

    def fits(self, size_bytes: int, urgent: bool) -> bool:
        """Return whether an operation fits. Any operation fits when there is no other."""
        share = 3 if urgent else 2
        full = 3 * self.operations >= share * self._operations or 3 * (self.bytes + size_bytes) > share * self._bytes
        return not full or not self.operations

    def try_add(self, size_bytes: int, urgent: bool) -> bool:
        """Count an operation if it fits, and return whether it did."""
        fits = self.fits(size_bytes, urgent)
        if fits:
            self.add(size_bytes)
        return fits

    def add(self, size_bytes: int) -> None:
        """Count an operation without checking the limit."""
        self.operations += 1
        self.bytes += size_bytes

    def remove(self, size_bytes: int) -> None:
        self.operations -= 1
        self.bytes -= size_bytes


class ProposalQueue:
    """Operations that wait on the leader to be appended to the log.

    Args:
        return_unappended: Called on step-down with the sequence numbers of this node's operations that are still
            queued.
        await_applied: Called with a node ID and the index of an entry that contains its operations, so that the node is
            notified as soon as the entry commits.
    """

    def __init__(
        self,
        context: RaftContext,
        *,
        return_unappended: Callable[[list[int]], None],
        await_applied: Callable[[str, int], None],
    ) -> None:
        self._state = context.state
        self._outbox = context.outbox
        self._clocks = context.clocks
        self._lease_clock = context.lease_clock
        self._wall_clock = context.wall_clock
        self._metrics = context.metrics
        self._session = context.session
        self._entropy = context.entropy
        self._return_unappended = return_unappended
        self._await_applied = await_applied
        self._urgent: deque[tuple[Origin, bytes]] = deque()
        self._normal: deque[tuple[Origin, bytes]] = deque()
        self._member_changes: deque[tuple[Origin, bytes]] = deque()
        self._lanes = (self._urgent, self._normal, self._member_changes)
        self._capacity = Capacity(MAX_QUEUED_OPERATIONS, MAX_QUEUED_BYTES)
        self._sessions: dict[tuple[str, int], _Session] = {}
        self._in_flight: deque[tuple[int, float]] = deque()  # (index, appended at)
        self.paused = False  # during a leadership transfer
        self.exhausted: str | None = None  # why new work is rejected for lack of disk space or memory, if it is
        self.exempt: Callable[[bytes], bool] | None = None  # selects operations that are accepted even then

    # ------------------------------------------------------------------ enqueueing

    def bars(self, operation: bytes) -> bool:
        """Return whether an operation that is not urgent must be rejected with `exhausted`."""
        return self.exhausted is not None and (self.exempt is None or not self.exempt(operation))

    def offer(self, sequence: int, urgent: bool, operation: bytes) -> bool:
        """Enqueue one of the leader's own operations. Returns False if the queue is full."""
        return self._accept((self._state.node_id, self._session, sequence), urgent, operation)

    def on_propose(self, node_id: str, frame: Propose) -> None:
        """Enqueue forwarded operations. Rejects them unless this node leads exactly their term."""
        state = self._state
        if not state.is_leader or frame.term != state.term:
            sequences = [sequence for sequence, _, _ in frame.operations]
            self._reject(node_id, frame.term, frame.session, sequences, NOT_LEADER)
            return
        session = self._sessions.setdefault((node_id, frame.session), _Session())
        if session.rejected:
            session.rejected = {sequence for sequence in session.rejected if sequence >= frame.floor}
        rejected: list[int] = []
        exhausted: list[int] = []
        for sequence, urgent, operation in frame.operations:
            barred = not urgent and self.bars(operation)
            if sequence > session.highest:
                session.highest = sequence
                if barred or not self._accept((node_id, frame.session, sequence), urgent, operation):
                    session.rejected.add(sequence)
            if sequence in session.rejected:
                (exhausted if barred else rejected).append(sequence)
        if rejected:
            self._metrics.operations_refused += len(rejected)
            self._reject(node_id, frame.term, frame.session, rejected, QUEUE_FULL)
        if exhausted:
            self._reject(node_id, frame.term, frame.session, exhausted, self.exhausted or "", exhausted=True)

    def _accept(self, origin: Origin, urgent: bool, operation: bytes) -> bool:
        if not self._capacity.try_add(len(operation), urgent):
            return False
        if operation.startswith(OPERATOR_CHANGES):
            self._member_changes.append((origin, operation))
        else:
            (self._urgent if urgent else self._normal).append((origin, operation))
        return True

    def _reject(
        self, node_id: str, term: int, session: int, sequences: list[int], reason: str, exhausted: bool = False
    ) -> None:
        self._outbox.put(node_id, ProposalRejection(self._state.term, term, session, sequences, reason, exhausted))

    # ------------------------------------------------------------------ entries

    @property
    def is_idle(self) -> bool:
        """Whether the queue is empty and all its entries are committed."""
        return not self._in_flight and not self._capacity.operations

    def start_leading(self) -> None:
        self._sessions.clear()
        self._in_flight.clear()
        self.paused = False

    def stop_leading(self, term: int) -> None:
        """Return all queued operations to their proposers, because the leadership of `term` has ended."""
        waiting = [queued for lane in self._lanes for queued in lane]
        for lane in self._lanes:
            lane.clear()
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
        """Remove operations of this node from the queue. Returns those found, which will never be appended."""
        found: set[int] = set()
        for lane in self._lanes if sequences else ():
            kept = []
            for origin, operation in lane:
                if origin[0] == self._state.node_id and origin[2] in sequences:
                    found.add(origin[2])
                    self._capacity.remove(len(operation))
                else:
                    kept.append((origin, operation))
            lane.clear()
            lane.extend(kept)
        return found

    def append(self) -> None:
        """Batch queued operations into log entries, up to the limit on uncommitted entries."""
        while (self._urgent or self._normal) and len(self._in_flight) < MAX_IN_FLIGHT and not self.paused:
            taken: list[tuple[Origin, bytes]] = []
            size = 0
            for lane in (self._urgent, self._normal):
                while lane and len(taken) < MAX_ENTRY_OPERATIONS:
                    length = len(lane[0][1])
                    if taken and size + length > MAX_ENTRY_BYTES:
                        break
                    taken.append(lane.popleft())
                    size += length
                    self._capacity.remove(length)
            self._append([operation for _, operation in taken], [origin for origin, _ in taken])

    def append_member_change(self) -> bool:
        """Append the oldest queued membership change as an entry of its own. Returns whether there was one."""
        if not self._member_changes:
            return False
        origin, operation = self._member_changes.popleft()
        self._capacity.remove(len(operation))
        self._append([operation], [origin])
        return True

    def append_empty(self) -> None:
        """Append an entry without operations, so that the state machine processes its expired deadlines."""
        self._append([], [])

    def append_alone(self, operation: bytes) -> None:
        """Append an entry with one internal operation."""
        self.append_internal([operation])

    def append_internal(self, operations: list[bytes]) -> int:
        """Append an entry of internal operations, which have no waiting caller. Returns its index."""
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
        """Stop counting newly committed entries as in flight."""
        commit_index = self._state.commit_index
        while self._in_flight and self._in_flight[0][0] <= commit_index:
            self._metrics.commit_seconds.observe(now - self._in_flight.popleft()[1])
