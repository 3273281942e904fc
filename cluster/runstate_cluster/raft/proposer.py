"""Propose operations on behalf of this node's callers, and deliver each outcome.

An operation is sent to the current leader, tagged with the term, this process's session and a sequence number. The
leader does not respond on success. Every node applies every entry, so the caller gets the outcome that this node's own
state machine computes.

Retries are safe. An operation tagged with term T is appended at most once, by the leader of T and in T
(`proposal_queue`), and terms never decrease along the log. Once this node has applied an entry of a later term without
seeing the operation, no log that contains it can ever commit. It is then proposed again with a new tag. The next
leader's no-op entry is enough to trigger this.

Urgent operations (renewals, releases, acks and nacks) have their own queue, so that they never wait for new work. The
limit on pending operations lets the leader queue those of every node, and lets a connection buffer them all again after
a reconnect.

Invariants:

- Every caller gets exactly one of an outcome, Unavailable (not applied) or OutcomeUnknown (possibly applied).
- No caller waits more than one tick past its deadline.
- Memory use is bounded.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from itertools import chain

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.messages import ProposalRejection, Propose
from runstate_cluster.raft.proposal_queue import NOT_LEADER, Capacity, ProposalQueue
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.log_entry import Origin

MAX_OPERATION_BYTES = 2 << 20
MAX_HELD_OPERATIONS = 16_384
MAX_HELD_BYTES = 64 << 20
MAX_PENDING_OPERATIONS = 9_000  # sent and unresolved; three nodes' worth fits in the leader's queue
MAX_PENDING_BYTES = 18 << 20  # including framing, this fits in a connection's send buffer
MAX_FRAME_BYTES = 4 << 20  # total size of the operations in one Propose


class Unavailable(Exception):
    """The operation was not applied: there is no leader, a queue is full, or the deadline passed."""


class DiskExhausted(Unavailable):
    """The operation was not applied, and retries fail until disk space or memory is freed. The message says which."""


class OutcomeUnknown(Exception):
    """The operation may have reached the log, so it may have been applied or may still be."""


class _Proposal:
    __slots__ = ("deadline", "future", "operation", "sent", "sequence", "term", "urgent")

    def __init__(self, operation: bytes, urgent: bool, deadline: float, future: asyncio.Future[Outcome]) -> None:
        self.operation = operation
        self.urgent = urgent
        self.deadline = deadline
        self.future = future
        self.sequence = -1
        self.term = -1
        self.sent = 0  # how often it was sent with this sequence number

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class Proposer:
    """Tracks this node's operations from submission to outcome.

    Args:
        local_queue: Returns this node's own proposal queue, which is used while it is the leader.
    """

    def __init__(self, context: RaftContext, *, local_queue: Callable[[], ProposalQueue]) -> None:
        self._state = context.state
        self._outbox = context.outbox
        self._metrics = context.metrics
        self._session = context.session
        self._schedule = context.schedule
        self._local_queue = local_queue
        self._held_capacity = Capacity(MAX_HELD_OPERATIONS, MAX_HELD_BYTES)
        self._pending_capacity = Capacity(MAX_PENDING_OPERATIONS, MAX_PENDING_BYTES)
        self._urgent: deque[_Proposal] = deque()  # proposals in these two queues are untagged and in no log
        self._normal: deque[_Proposal] = deque()
        self._pending: dict[int, _Proposal] = {}  # tagged proposals in ascending sequence order
        self._reconnected: set[str] = set()  # nodes that may have missed earlier messages
        self._next_sequence = 0
        self._applied_term = 0
        self._deposed_term = -1  # the leader of this term has stepped down; wait for the next term
        self._paused = False  # the leader's queue was full; wait for the next tick
        self._earliest_deadline = float("inf")
        self._closed = False

    # ------------------------------------------------------------------ callers

    @property
    def held(self) -> int:
        """The number of waiting callers."""
        return self._held_capacity.operations

    def submit(self, operation: bytes, urgent: bool, deadline: float) -> asyncio.Future[Outcome]:
        """Queue an operation, and return a future of its outcome.

        Raises:
            Unavailable: The queue is full, or the node is shutting down.
            ValueError: The operation exceeds MAX_OPERATION_BYTES.
        """
        if self._closed:
            raise Unavailable("the node is shutting down")
        if len(operation) > MAX_OPERATION_BYTES:
            raise ValueError(f"an operation must be at most {MAX_OPERATION_BYTES} bytes, not {len(operation)}")
        if not self._held_capacity.try_add(len(operation), urgent):
            self._metrics.operations_refused += 1
            raise Unavailable("the node is overloaded: its proposal queue is full")
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        (self._urgent if urgent else self._normal).append(_Proposal(operation, urgent, deadline, future))
        self._earliest_deadline = min(self._earliest_deadline, deadline)
        return future

    def futures(self) -> list[asyncio.Future[Outcome]]:
        """Return the futures of all waiting callers."""
        return [proposal.future for proposal in chain(self._urgent, self._normal, self._pending.values())]

    def _release(self, proposal: _Proposal) -> None:
        self._held_capacity.remove(len(proposal.operation))

    def _fail_exhausted(self, proposal: _Proposal, reason: str) -> None:
        self._metrics.operations_exhausted += 1
        self._release(proposal)
        proposal.fail(DiskExhausted(reason))

    # ------------------------------------------------------------------ sending

    def step(self) -> None:
        """Send queued proposals to the leader, if there is one."""
        state = self._state
        leader_id = state.leader_id
        if leader_id is None or self._deposed_term == state.term or self._paused:
            return
        if leader_id == state.node_id:
            self._offer()
        elif (self._urgent or self._normal or leader_id in self._reconnected) and state.is_connected(leader_id):
            self._forward(leader_id)

    def _peek(self, lane: deque[_Proposal]) -> _Proposal | None:
        """Return the next live proposal in a queue, if it fits within the limit on pending operations."""
        while lane and lane[0].future.done():
            self._release(lane.popleft())
        return lane[0] if lane and self._pending_capacity.fits(len(lane[0].operation), lane[0].urgent) else None

    def _tag(self, lane: deque[_Proposal]) -> _Proposal:
        """Tag the proposal that `_peek` returned and make it pending."""
        proposal = lane.popleft()
        self._pending_capacity.add(len(proposal.operation))
        proposal.sequence = self._next_sequence
        proposal.term = self._state.term
        proposal.sent = 0
        self._next_sequence += 1
        self._pending[proposal.sequence] = proposal
        return proposal

    def _untag(self, sequence: int) -> _Proposal:
        proposal = self._pending.pop(sequence)
        self._pending_capacity.remove(len(proposal.operation))
        return proposal

    def _offer(self) -> None:
        queue = self._local_queue()
        if (reason := queue.exhausted) is not None:
            for _ in range(len(self._normal)):
                if queue.bars(self._normal[0].operation):
                    self._fail_exhausted(self._normal.popleft(), reason)
                else:
                    self._normal.rotate(-1)
        for lane in (self._urgent, self._normal):
            while (proposal := self._peek(lane)) is not None:
                if not queue.offer(self._next_sequence, proposal.urgent, proposal.operation):
                    self._paused = True
                    break
                self._tag(lane)

    def _forward(self, leader_id: str) -> None:
        """Send queued proposals to the leader. After a reconnect, also resend pending ones; the leader deduplicates."""
        term = self._state.term
        unsent: list[_Proposal] = []
        if leader_id in self._reconnected:
            self._reconnected.remove(leader_id)
            unsent = [proposal for proposal in self._pending.values() if proposal.term == term]
        for lane in (self._urgent, self._normal):
            while self._peek(lane) is not None:
                unsent.append(self._tag(lane))
        floor = next(iter(self._pending), self._next_sequence)
        operations: list[tuple[int, bool, bytes]] = []
        size = 0
        for proposal in unsent:
            if operations and size + len(proposal.operation) > MAX_FRAME_BYTES:
                self._outbox.put(leader_id, Propose(term, self._session, floor, operations))
                operations, size = [], 0
            proposal.sent += 1
            operations.append((proposal.sequence, proposal.urgent, proposal.operation))
            size += len(proposal.operation)
        if operations:
            self._outbox.put(leader_id, Propose(term, self._session, floor, operations))

    def on_connected(self, node_id: str) -> None:
        """Note a new connection. Messages sent on the previous one may have been lost."""
        self._reconnected.add(node_id)

    def on_rejection(self, node_id: str, frame: ProposalRejection) -> None:
        """Requeue rejected proposals for the next tick or the next leader.

        A proposal that was sent twice stays pending if the rejection is NOT_LEADER. The sender may have accepted the
        first copy while it was still the leader. An entry of a later term resolves that case.
        """
        if frame.session != self._session:
            return
        term = frame.proposed_term
        if frame.exhausted:
            for sequence in frame.sequences:
                if sequence in self._pending and self._pending[sequence].term == term:
                    self._fail_exhausted(self._untag(sequence), frame.reason)
            return
        rejected = [self._pending[s] for s in frame.sequences if s in self._pending and self._pending[s].term == term]
        if frame.reason == NOT_LEADER:
            self._deposed_term = max(self._deposed_term, term)
            rejected = [proposal for proposal in rejected if proposal.sent == 1]
        else:
            self._paused = True
        self._requeue([proposal.sequence for proposal in rejected])

    def on_returned(self, sequences: Sequence[int]) -> None:
        """Requeue proposals that this node had not appended when it stepped down."""
        self._requeue([sequence for sequence in sequences if sequence in self._pending])

    def _requeue(self, sequences: Sequence[int]) -> None:
        """Move proposals that are in no log to the front of their queues, in their original order."""
        again = [self._untag(sequence) for sequence in reversed(sequences)]
        self._urgent.extendleft(proposal for proposal in again if proposal.urgent)
        self._normal.extendleft(proposal for proposal in again if not proposal.urgent)

    # ------------------------------------------------------------------ outcomes

    def on_applied(self, term: int, origins: Sequence[Origin], outcomes: Sequence[Outcome]) -> None:
        """Deliver the outcomes of an applied entry, and retry pending proposals of earlier terms."""
        if self._pending and origins:
            me, session, pending = self._state.node_id, self._session, self._pending
            for (node_id, of_session, sequence), outcome in zip(origins, outcomes, strict=True):
                if of_session == session and node_id == me and sequence in pending:
                    proposal = self._untag(sequence)
                    self._release(proposal)
                    if not proposal.future.done():
                        proposal.future.set_result(outcome)
        if term > self._applied_term:
            self._applied_term = term
            self._requeue([s for s, proposal in self._pending.items() if proposal.term < term])
        if self._urgent or self._normal:
            self._schedule()  # queued proposals may fit now

    def on_snapshot_installed(self, term: int) -> None:
        """Fail the pending proposals that a snapshot ending in `term` may contain: their outcomes are unknown."""
        for proposal in [p for p in self._pending.values() if p.term <= term]:
            self._release(self._untag(proposal.sequence))
            proposal.fail(OutcomeUnknown("the node caught up from a snapshot, which does not record outcomes"))
        self._applied_term = max(self._applied_term, term)

    # ------------------------------------------------------------------ deadlines

    def tick(self, now: float) -> None:
        """Fail proposals whose deadline has passed."""
        self._paused = False
        if now < self._earliest_deadline:
            return
        self._urgent = self._drop_expired(self._urgent, now)
        self._normal = self._drop_expired(self._normal, now)
        expired = [proposal for proposal in self._pending.values() if proposal.deadline <= now]
        withdrawn = self._local_queue().withdraw({proposal.sequence for proposal in expired})
        for proposal in expired:
            self._release(self._untag(proposal.sequence))
            if proposal.sequence in withdrawn:
                proposal.fail(Unavailable("the operation timed out in the leader's queue"))
            else:
                proposal.fail(OutcomeUnknown("timed out waiting for the operation to commit"))
        held = [p.deadline for p in chain(self._urgent, self._normal, self._pending.values())]
        self._earliest_deadline = min(held, default=float("inf"))

    def _drop_expired(self, lane: deque[_Proposal], now: float) -> deque[_Proposal]:
        """Fail the expired proposals in a queue, and return the rest."""
        kept: deque[_Proposal] = deque()
        for proposal in lane:
            if proposal.deadline > now and not proposal.future.done():
                kept.append(proposal)
            else:
                proposal.fail(Unavailable("timed out waiting for a leader to accept the operation"))
                self._release(proposal)
        return kept

    def close(self) -> None:
        """Fail all proposals, because the node is shutting down."""
        self._closed = True
        for proposal in chain(self._urgent, self._normal):
            proposal.fail(Unavailable("the node is shutting down"))
        for proposal in self._pending.values():
            proposal.fail(OutcomeUnknown("the node is shutting down and the operation is still in flight"))
        self._urgent.clear()
        self._normal.clear()
        self._pending.clear()

    def update_metrics(self) -> None:
        self._metrics.operations_waiting = len(self._urgent) + len(self._normal)
        self._metrics.operations_pending = len(self._pending)
