"""Transfer leadership to a follower (thesis 3.10).

`LeadershipTransfer` runs on the leader. It pauses the proposal queue, waits until the target has the whole log, and
then sends it one `TimeoutNow`. If the target has not taken over within one election timeout, the leader aborts the
transfer and resumes.

`TransferRequests` accepts an operator's request on any node and forwards it to the leader once. The leader responds
only on failure, because the requesting node sees the new leader by itself. If the request is lost, it times out and the
current leader stays.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.messages import TimeoutNow, TransferFailure, TransferRequest
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.proposer import Unavailable
from runstate_cluster.raft.replication import Replication

log = logging.getLogger("cluster.handover")


class LeadershipTransfer:
    """The leader's side of a transfer. At most one is in progress."""

    def __init__(self, context: RaftContext, replication: Replication, queue: ProposalQueue) -> None:
        self._state = context.state
        self._outbox = context.outbox
        self._replication = replication
        self._queue = queue
        self._rng = context.rng
        self._max_timeout_s = context.max_timeout_s
        self._target: str | None = None
        self.abort_reason = ""  # why the last transfer was aborted
        self._sent = False
        self._deadline = 0.0
        self._on_end: Callable[[bool], None] = lambda _: None

    def rejection_reason(self, now: float, target: str | None = None) -> str | None:
        """Return why a transfer to `target` (any follower if None) cannot start, or None if it can."""
        if not self._state.is_leader:
            return f"{self._state.node_id} is not the leader"
        if self._target is not None:
            return f"a leadership transfer to {self._target} is already in progress"
        candidates = self._candidates(now)
        if target is None:
            return None if candidates else "no other voter is currently following the leader"
        if target not in candidates:
            return f"{target} is not a voter, or is not currently following the leader"
        return None

    def _candidates(self, now: float) -> list[str]:
        """Return the responsive voting followers, with the most up-to-date one last."""
        match_index = {node: progress.match_index for node, progress in self._replication.progress.items()}
        responsive = self._replication.responded_since(now - self._max_timeout_s)
        return sorted(filter(self._state.is_connected, responsive), key=lambda node: (match_index[node], node))

    def begin(self, now: float, on_end: Callable[[bool], None], target: str | None = None) -> bool:
        """Start a transfer to `target`, or to the most up-to-date follower. Returns False if it is rejected.

        If it starts, `on_end` is called once, with whether this node stepped down.
        """
        if self.rejection_reason(now, target) is not None:
            return False
        self._target = target or self._candidates(now)[-1]
        self._sent = False
        self._deadline = now + self._max_timeout_s
        self._on_end = on_end
        self._queue.paused = True
        log.info("transferring leadership to %s", self._target)
        return True

    def step(self) -> None:
        """Send `TimeoutNow` once the target has caught up."""
        target = self._target
        if target is not None and not self._sent and self._replication.is_caught_up(target):
            self._sent = True
            state = self._state
            self._outbox.put(target, TimeoutNow(state.term, self._rng.getrandbits(62) | 1, state.last_index))

    def tick(self, now: float) -> None:
        """Abort the transfer if it has timed out or the target has disconnected."""
        target = self._target
        if target is not None and (now >= self._deadline or not self._state.is_connected(target)):
            self.abort_reason = f"{target} did not take over in time; {self._state.node_id} remains the leader"
            log.warning("%s", self.abort_reason)
            self._queue.paused = False
            self._end(False)

    def stop(self) -> None:
        """Complete the transfer, if any, because this node has stepped down."""
        if self._target is not None:
            self._end(True)

    def _end(self, stepped_down: bool) -> None:
        self._target = None
        self._on_end(stepped_down)


class TransferRejected(Exception):
    """Leadership cannot be transferred now, or not to the requested member. The message gives the reason."""


@dataclass
class _Request:
    """An operator's request. `sent_term` is the term of the leader that it was sent to, or 0 if it is unsent."""

    target: str | None
    deadline: float
    future: asyncio.Future[str]
    sent_term: int = 0

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class TransferRequests:
    """Operators' transfer requests on this node, and the leader's handling of forwarded ones."""

    def __init__(self, context: RaftContext, transfer: LeadershipTransfer) -> None:
        self._state = context.state
        self._outbox = context.outbox
        self._transfer = transfer
        self._requests: dict[int, _Request] = {}
        self._number = 0

    def submit(self, target: str | None, deadline: float) -> asyncio.Future[str]:
        """Request a transfer, and return a future of the new leader's ID.

        The future fails with TransferRejected, or with Unavailable if the target did not take over in time.

        Args:
            target: The member that should lead, or None for the most up-to-date follower.
            deadline: A monotonic time.
        """
        future: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._number += 1
        self._requests[self._number] = _Request(target, deadline, future)
        return future

    def tick(self, now: float) -> None:
        """Send, complete or time out each request. Called several times a second."""
        for number, request in list(self._requests.items()):
            if not request.future.done():
                self._advance(number, request, now)
            if request.future.done():
                del self._requests[number]

    def _advance(self, number: int, request: _Request, now: float) -> None:
        state = self._state
        leader_id = state.leader_id
        if leader_id is not None and request.target == leader_id:
            request.future.set_result(leader_id)
        elif leader_id is not None and state.term > request.sent_term > 0:
            if request.target is None:
                request.future.set_result(leader_id)
            else:
                request.fail(Unavailable(f"{leader_id} became the leader instead of {request.target}"))
        elif now >= request.deadline:
            request.fail(Unavailable("no member took over leadership in time"))
        elif leader_id == state.node_id and not request.sent_term:
            request.sent_term = state.term
            rejection = self._transfer.rejection_reason(now, request.target)
            if rejection is not None:
                request.fail(TransferRejected(rejection))
            self._transfer.begin(now, lambda stepped_down: self._on_transfer_end(number, stepped_down), request.target)
        elif leader_id is not None and not request.sent_term and state.is_connected(leader_id):
            request.sent_term = state.term
            self._outbox.put(leader_id, TransferRequest(state.term, number, request.target))

    def _on_transfer_end(self, number: int, stepped_down: bool) -> None:
        if not stepped_down and number in self._requests:
            self._requests[number].fail(Unavailable(self._transfer.abort_reason))

    # ------------------------------------------------------------------ messages

    def on_request(self, node_id: str, frame: TransferRequest, now: float) -> None:
        """Handle a request that another node forwarded to this leader."""
        state = self._state

        def report_failure(reason: str, final: bool) -> None:
            self._outbox.put(node_id, TransferFailure(state.term, frame.number, reason, final))

        if not state.is_leader or frame.term != state.term:
            report_failure(f"{state.node_id} is not the leader", False)
            return
        rejection = self._transfer.rejection_reason(now, frame.target)
        if rejection is not None:
            report_failure(rejection, True)
        self._transfer.begin(
            now,
            lambda stepped_down: None if stepped_down else report_failure(self._transfer.abort_reason, False),
            frame.target,
        )

    def on_failure(self, frame: TransferFailure) -> None:
        request = self._requests.get(frame.number)
        if request is not None:
            request.fail(TransferRejected(frame.reason) if frame.final else Unavailable(frame.reason))

    def close(self) -> None:
        """Fail all requests, because the node is shutting down."""
        for request in self._requests.values():
            request.fail(Unavailable("the node is shutting down"))
        self._requests.clear()
