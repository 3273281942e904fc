"""Linearizable reads with ReadIndex (thesis 6.4).

The leader records its commit index for a request, and returns it once a quorum has responded to an AppendEntries round
sent after the request arrived. A new leader does not know the commit index of earlier terms until its no-op entry
commits, so it never returns less than the no-op's index. Requests of one iteration share a round. Those that arrive
while a round is in flight share the next one.

A follower sends one request per iteration for all its new readers, and then waits until it has applied the returned
index. It repeats unresolved requests after a leader change or a reconnect. Request numbers start at a random value in
each process, so that a late response to a previous process cannot match a new request.

A partitioned leader never responds, because no quorum confirms its rounds. Safety does not depend on clocks.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.messages import ReadIndex, ReadIndexResponse
from runstate_cluster.raft.proposer import Unavailable
from runstate_cluster.raft.replication import Replication

RETRY_S = 0.5


@dataclass
class _Request:
    """A read index request on the leader. `respond` is called once, with the index."""

    respond: Callable[[int], None]
    round: int = 0  # 0 until a round is assigned
    index: int = 0


class LeaderReads:
    """The leader's side: confirms read indexes for local readers and for followers."""

    def __init__(self, context: RaftContext, replication: Replication) -> None:
        self._state = context.state
        self._replication = replication
        self._metrics = context.metrics
        self._requests: list[_Request] = []

    @property
    def has_pending(self) -> bool:
        """Whether any request is waiting."""
        return bool(self._requests)

    def request(self, respond: Callable[[int], None]) -> None:
        self._requests.append(_Request(respond))

    def request_for(self, node_id: str, respond: Callable[[int], None]) -> None:
        """Queue a follower's request, and make sure that the follower learns promptly when the index commits."""

        def on_confirmed(index: int) -> None:
            self._replication.await_applied(node_id, index)
            respond(index)

        self.request(on_confirmed)

    def start_round(self) -> bool:
        """Assign the next round to new requests. Returns whether this iteration must send that round."""
        if not self._requests or self._requests[0].round:
            return False  # no requests, or a round is in flight
        for request in self._requests:
            request.round = self._replication.round + 1
            request.index = max(self._state.commit_index, self._state.no_op_index)
        self._metrics.read_rounds += 1
        return True

    def respond_confirmed(self) -> bool:
        """Respond to the requests whose round a quorum has confirmed. Returns whether there were any."""
        if not self._requests or not self._requests[0].round:
            return False
        confirmed = self._replication.confirmed_round()
        ready = [r for r in self._requests if 0 < r.round <= confirmed]
        if not ready:
            return False
        self._requests = [r for r in self._requests if not 0 < r.round <= confirmed]
        for request in ready:
            request.respond(request.index)
        return True

    def stop(self) -> None:
        """Respond with 0 on step-down, so that all requests are retried on the next leader."""
        requests, self._requests = self._requests, []
        for request in requests:
            request.respond(0)


@dataclass
class _Batch:
    """The readers that arrived in one iteration. `index` is their read index, or 0 until it is known."""

    waiting: list[tuple[float, asyncio.Future[int]]] = field(default_factory=list)
    index: int = 0
    numbers: set[int] = field(default_factory=set)  # requests sent for this batch; a response to any is valid
    requested: tuple[int, str, float] | None = None  # (term, leader, when)


class ReadQueue:
    """This node's waiting readers, on a leader or a follower."""

    def __init__(self, context: RaftContext, leader_reads: LeaderReads) -> None:
        self._state = context.state
        self._outbox = context.outbox
        self._leader_reads = leader_reads
        self._metrics = context.metrics
        self._new = _Batch()
        self._batches: list[_Batch] = []
        self._next_number = context.session
        self._reconnected = False
        self._closed = False

    def futures(self) -> list[asyncio.Future[int]]:
        """Return the futures of all waiting readers."""
        return [future for batch in (self._new, *self._batches) for _, future in batch.waiting]

    def submit(self, deadline: float) -> asyncio.Future[int]:
        """Return a future that completes with the applied index once a read is linearizable.

        Raises Unavailable after `close`.
        """
        if self._closed:
            raise Unavailable("the node is shutting down")
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._new.waiting.append((deadline, future))
        self._metrics.reads += 1
        return future

    # ------------------------------------------------------------------ requests

    def step(self, now: float) -> None:
        """Batch the new readers, and request a read index for each batch that needs one."""
        if self._new.waiting:
            self._batches.append(self._new)
            self._new = _Batch()
        leader_id = self._state.leader_id
        if leader_id is None:
            return
        for batch in self._batches:
            if batch.index == 0 and self._needs_request(batch, leader_id, now):
                self._request_index(batch, leader_id, now)
        self._reconnected = False

    def _needs_request(self, batch: _Batch, leader_id: str, now: float) -> bool:
        if batch.requested is None:
            return True
        term, requested_from, requested_at = batch.requested
        changed = (term, requested_from) != (self._state.term, leader_id) or self._reconnected
        return changed or now - requested_at > RETRY_S

    def _request_index(self, batch: _Batch, leader_id: str, now: float) -> None:
        number = self._next_number
        self._next_number += 1
        batch.numbers.add(number)
        batch.requested = (self._state.term, leader_id, now)
        if leader_id == self._state.node_id:
            self._leader_reads.request(lambda index: self._on_index(number, index))
        else:
            self._outbox.put(leader_id, ReadIndex(self._state.term, number))

    def on_connected(self) -> None:
        self._reconnected = True

    # ------------------------------------------------------------------ responses

    def on_read_index(self, node_id: str, frame: ReadIndex) -> None:
        """Handle a follower's request."""
        term, number = self._state.term, frame.number
        if self._state.is_leader and frame.term == term:
            self._leader_reads.request_for(
                node_id, lambda index: self._outbox.put(node_id, ReadIndexResponse(term, number, index))
            )
        else:
            self._outbox.put(node_id, ReadIndexResponse(term, number, 0))

    def on_response(self, frame: ReadIndexResponse) -> None:
        self._on_index(frame.number, frame.index)

    def _on_index(self, number: int, index: int) -> None:
        for batch in self._batches:
            if number in batch.numbers and index > 0:
                batch.index = index

    def wake_ready(self) -> None:
        """Wake the readers whose read index has been applied."""
        applied_index = self._state.applied_index
        ready = [batch for batch in self._batches if 0 < batch.index <= applied_index]
        if ready:
            self._batches = [batch for batch in self._batches if not 0 < batch.index <= applied_index]
            for batch in ready:
                for _, future in batch.waiting:
                    if not future.done():
                        future.set_result(applied_index)

    def tick(self, now: float) -> None:
        """Fail reads whose deadline has passed."""
        for batch in (self._new, *self._batches):
            kept = []
            for deadline, future in batch.waiting:
                if deadline > now and not future.done():
                    kept.append((deadline, future))
                elif not future.done():
                    future.set_exception(Unavailable("timed out waiting for a leader to confirm the read"))
            batch.waiting = kept
        self._batches = [batch for batch in self._batches if batch.waiting]

    def close(self) -> None:
        """Fail all reads, because the node is shutting down."""
        self._closed = True
        for batch in (self._new, *self._batches):
            for _, future in batch.waiting:
                if not future.done():
                    future.set_exception(Unavailable("the node is shutting down"))
        self._new, self._batches = _Batch(), []
