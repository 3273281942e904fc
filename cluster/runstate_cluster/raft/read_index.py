"""Reads that are as new as the moment they were asked: the read index (thesis 6.4).

A leader remembers its commit index when the question comes, waits until a majority has answered a round of
append-entries that left after it, and answers that index. Until its own no-op is committed it does not know the commit
index of earlier terms, so the no-op's index is the least it answers. All questions of a turn share a round, and while a
round is out the next ones gather for the following.

A follower asks the leader once a turn for all its waiting readers, then waits until it has applied that far. What was
asked before a change of leader or a reconnection is asked again. The leader may still answer what a process asked that
has ended since; so the numbers of questions begin somewhere else in each process, or an old answer would pass for new.

A leader that was cut off never answers, because no majority answers its rounds. Clocks play no part.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from runstate_cluster.raft.messages import ReadIndex, ReadIndexResponse
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.proposer import Unavailable
from runstate_cluster.raft.replication import Replication
from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime.metrics import Metrics

RETRY_S = 0.5


@dataclass
class _Request:
    """Readers who share one answer. answer: called once with an index that is new enough for all of them."""

    respond: Callable[[int], None]
    round: int = 0  # 0: no round has left yet
    index: int = 0


class LeaderReads:
    """Questions at the leader, of its own readers and of followers."""

    def __init__(self, engine: RaftState, replication: Replication, metrics: Metrics) -> None:
        self._state = engine
        self._replication = replication
        self._metrics = metrics
        self._requests: list[_Request] = []

    @property
    def has_pending(self) -> bool:
        """Whether somebody waits for an answer."""
        return bool(self._requests)

    def request(self, answer: Callable[[int], None]) -> None:
        self._requests.append(_Request(answer))

    def request_for(self, node_id: str, answer: Callable[[int], None]) -> None:
        """For readers of another node, which then wait until it has applied the index."""

        def tell(index: int) -> None:
            self._replication.await_applied(node_id, index)
            answer(index)

        self.request(tell)

    def start_round(self) -> bool:
        """Give new questions the next round, and say whether that must leave in this turn."""
        if not self._requests or self._requests[0].round:
            return False  # nobody asks, or a round is out
        for question in self._requests:
            question.round = self._replication.round + 1
            question.index = max(self._state.commit_index, self._state.no_op_index)
        self._metrics.read_rounds += 1
        return True

    def respond_confirmed(self) -> bool:
        """Answer what a majority has confirmed. Returns whether something was answered."""
        if not self._requests or not self._requests[0].round:
            return False
        confirmed = self._replication.confirmed_round()
        answered = [q for q in self._requests if 0 < q.round <= confirmed]
        if not answered:
            return False
        self._requests = [q for q in self._requests if not 0 < q.round <= confirmed]
        for question in answered:
            question.respond(question.index)
        return True

    def stop(self) -> None:
        """This node leads no more; 0 sends everybody to the next leader."""
        questions, self._requests = self._requests, []
        for question in questions:
            question.respond(0)


@dataclass
class _Batch:
    """Those who began to wait in one turn. index: what they must see applied; 0: not known yet."""

    waiting: list[tuple[float, asyncio.Future[int]]] = field(default_factory=list)
    index: int = 0
    numbers: set[int] = field(default_factory=set)  # of the questions asked for them; any answer will do
    requested: tuple[int, str, float] | None = None  # (term, leader, when)


class ReadQueue:
    """Readers of this node, whoever leads. session: random number of this process."""

    def __init__(
        self, engine: RaftState, outbox: Outbox, leader_reads: LeaderReads, metrics: Metrics, *, session: int
    ) -> None:
        self._state = engine
        self._outbox = outbox
        self._leader_reads = leader_reads
        self._metrics = metrics
        self._new = _Batch()
        self._batches: list[_Batch] = []
        self._next_number = session
        self._reconnected = False
        self._closed = False

    def futures(self) -> list[asyncio.Future[int]]:
        """Of everybody who waits."""
        return [future for group in (self._new, *self._batches) for _, future in group.waiting]

    def submit(self, deadline: float) -> asyncio.Future[int]:
        """The future index; this node's state reaches it before the future is done. Raises Unavailable after close."""
        if self._closed:
            raise Unavailable("the node stops")
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._new.waiting.append((deadline, future))
        self._metrics.reads += 1
        return future

    # ------------------------------------------------------------------ asking

    def step(self, now: float) -> None:
        """Ask for the index of those who have none, once for all who began to wait since the last turn."""
        if self._new.waiting:
            self._batches.append(self._new)
            self._new = _Batch()
        leader_id = self._state.leader_id
        if leader_id is None:
            return
        for group in self._batches:
            if group.index == 0 and self._needs_request(group, leader_id, now):
                self._request_index(group, leader_id, now)
        self._reconnected = False

    def _needs_request(self, group: _Batch, leader_id: str, now: float) -> bool:
        if group.requested is None:
            return True
        term, asked_id, asked_at = group.requested
        changed = (term, asked_id) != (self._state.term, leader_id) or self._reconnected
        return changed or now - asked_at > RETRY_S

    def _request_index(self, group: _Batch, leader_id: str, now: float) -> None:
        number = self._next_number
        self._next_number += 1
        group.numbers.add(number)
        group.requested = (self._state.term, leader_id, now)
        if leader_id == self._state.node_id:
            self._leader_reads.request(lambda index: self._on_index(number, index))
        else:
            self._outbox.put(leader_id, ReadIndex(self._state.term, number))

    def on_connected(self) -> None:
        self._reconnected = True

    # ------------------------------------------------------------------ answering

    def on_read_index(self, node_id: str, frame: ReadIndex) -> None:
        """Another node's question."""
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
        for group in self._batches:
            if number in group.numbers and index > 0:
                group.index = index

    def wake_ready(self) -> None:
        """Wake those whose index is applied."""
        applied_index = self._state.applied_index
        ready = [group for group in self._batches if 0 < group.index <= applied_index]
        if ready:
            self._batches = [group for group in self._batches if not 0 < group.index <= applied_index]
            for group in ready:
                for _, future in group.waiting:
                    if not future.done():
                        future.set_result(applied_index)

    def tick(self, now: float) -> None:
        """End what has run out of time."""
        for group in (self._new, *self._batches):
            kept = []
            for deadline, future in group.waiting:
                if deadline > now and not future.done():
                    kept.append((deadline, future))
                elif not future.done():
                    future.set_exception(Unavailable("no leader confirmed the read before its deadline"))
            group.waiting = kept
        self._batches = [group for group in self._batches if group.waiting]

    def close(self) -> None:
        """The node stops: nobody waits any longer."""
        self._closed = True
        for group in (self._new, *self._batches):
            for _, future in group.waiting:
                if not future.done():
                    future.set_exception(Unavailable("the node stops"))
        self._new, self._batches = _Batch(), []
