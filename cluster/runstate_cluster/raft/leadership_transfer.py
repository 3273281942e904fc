"""Leadership handed over, at the leader that gives it up (thesis 3.10).

While it is under way no new operation is appended; they wait. Once the target holds the whole log it is asked, once, to
stand for election at once. If it does not lead within one election timeout the handover is undone and work goes on.

An operator's wish that somebody else leads: taken at any node, granted by the leader, settled by who leads then.

The node that was asked tells the leader, once. The leader begins (`runstate_cluster.raft.leadership_transfer`) or says why not; success is not
answered, because the node sees by itself who leads. Nothing is decided here: a wish that is lost is a wish that ends at
its deadline, with whoever leads leading on.
"""

import asyncio
import logging
import random
from collections.abc import Callable
from dataclasses import dataclass

from runstate_cluster.raft.messages import TimeoutNow, TransferFailure, TransferRequest
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.proposer import Unavailable
from runstate_cluster.raft.replication import Replication
from runstate_cluster.raft.state import RaftState

log = logging.getLogger("cluster.handover")


class LeadershipTransfer:
    def __init__(
        self,
        engine: RaftState,
        outbox: Outbox,
        replication: Replication,
        intake: ProposalQueue,
        rng: random.Random,
        longest_s: float,
    ) -> None:
        self._state = engine
        self._outbox = outbox
        self._replication = replication
        self._queue = intake
        self._rng = rng
        self._max_timeout_s = longest_s
        self._target: str | None = None
        self.abort_reason = ""  # why the last one was
        self._sent = False
        self._deadline = 0.0
        self._on_end: Callable[[bool], None] = lambda _: None

    def rejection_reason(self, now: float, target: str | None = None) -> str | None:
        """Why there is none to this follower (None: to any); None when it can begin."""
        if not self._state.is_leader:
            return f"{self._state.node_id} does not lead"
        if self._target is not None:
            return f"leadership is being handed over to {self._target} already"
        candidates = self._candidates(now)
        if target is None:
            return None if candidates else "no other member that counts follows at the moment"
        if target not in candidates:
            return f"{target} does not follow at the moment, or does not count"
        return None

    def _candidates(self, now: float) -> list[str]:
        """The listed followers that answer, the one with the longest log last."""
        match_index = {node: progress.match_index for node, progress in self._replication.progress.items()}
        answering = self._replication.responded_since(now - self._max_timeout_s)
        return sorted(filter(self._state.is_connected, answering), key=lambda node: (match_index[node], node))

    def begin(self, now: float, on_end: Callable[[bool], None], target: str | None = None) -> bool:
        """Hand over to this follower (None: to the one that is furthest). Returns whether that can begin (`refusal`).

        on_end: then called once, with whether leadership was given up.
        """
        if self.rejection_reason(now, target) is not None:
            return False
        self._target = target or self._candidates(now)[-1]
        self._sent = False
        self._deadline = now + self._max_timeout_s
        self._on_end = on_end
        self._queue.paused = True
        log.info("handing leadership over to %s", self._target)
        return True

    def step(self) -> None:
        """Ask the target once it has everything."""
        target = self._target
        if target is not None and not self._sent and self._replication.is_caught_up(target):
            self._sent = True
            engine = self._state
            self._outbox.put(target, TimeoutNow(engine.term, self._rng.getrandbits(62) | 1, engine.last_index))

    def tick(self, now: float) -> None:
        """Undo a handover that takes too long, or whose target is gone."""
        target = self._target
        if target is not None and (now >= self._deadline or not self._state.is_connected(target)):
            self.abort_reason = f"{target} did not take over in time; {self._state.node_id} leads on"
            log.warning("%s", self.abort_reason)
            self._queue.paused = False
            self._end(False)

    def stop(self) -> None:
        """This node leads no more."""
        if self._target is not None:
            self._end(True)

    def _end(self, given_up: bool) -> None:
        self._target = None
        self._on_end(given_up)


class TransferRejected(Exception):
    """Leadership cannot be handed over, or not to that member. The message says why."""


@dataclass
class _Request:
    """asked_term: of the leader that was told; 0 before."""

    target: str | None
    deadline: float
    future: asyncio.Future[str]
    sent_term: int = 0

    def fail(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class TransferRequests:
    def __init__(self, engine: RaftState, outbox: Outbox, handover: LeadershipTransfer) -> None:
        self._state = engine
        self._outbox = outbox
        self._transfer = handover
        self._requests: dict[int, _Request] = {}
        self._number = 0

    def submit(self, target: str | None, deadline: float) -> asyncio.Future[str]:
        """target: who shall lead; None for the follower that is furthest. deadline: by the monotonic clock.

        Returns the future leader's id. Its exceptions: HandoverRefused, and Unavailable when nobody took over in time.
        """
        future: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._number += 1
        self._requests[self._number] = _Request(target, deadline, future)
        return future

    def tick(self, now: float) -> None:
        """Called several times a second."""
        for number, wish in list(self._requests.items()):
            if not wish.future.done():
                self._advance(number, wish, now)
            if wish.future.done():
                del self._requests[number]

    def _advance(self, number: int, wish: _Request, now: float) -> None:
        engine = self._state
        leader_id = engine.leader_id
        if leader_id is not None and wish.target == leader_id:
            wish.future.set_result(leader_id)
        elif leader_id is not None and engine.term > wish.sent_term > 0:
            if wish.target is None:
                wish.future.set_result(leader_id)
            else:
                wish.fail(Unavailable(f"{leader_id} leads now, and not {wish.target}"))
        elif now >= wish.deadline:
            wish.fail(Unavailable("nobody took leadership over in time"))
        elif leader_id == engine.node_id and not wish.sent_term:
            wish.sent_term = engine.term
            refusal = self._transfer.rejection_reason(now, wish.target)
            if refusal is not None:
                wish.fail(TransferRejected(refusal))
            self._transfer.begin(now, lambda given_up: self._on_transfer_end(number, given_up), wish.target)
        elif leader_id is not None and not wish.sent_term and engine.is_connected(leader_id):
            wish.sent_term = engine.term
            self._outbox.put(leader_id, TransferRequest(engine.term, number, wish.target))

    def _on_transfer_end(self, number: int, given_up: bool) -> None:
        if not given_up and number in self._requests:
            self._requests[number].fail(Unavailable(self._transfer.abort_reason))

    # ------------------------------------------------------------------ frames

    def on_request(self, node_id: str, frame: TransferRequest, now: float) -> None:
        """At the leader: a node passes an operator's wish on."""
        engine = self._state

        def answer(reason: str, final: bool) -> None:
            self._outbox.put(node_id, TransferFailure(engine.term, frame.number, reason, final))

        if not engine.is_leader or frame.term != engine.term:
            answer(f"{engine.node_id} does not lead", False)
            return
        refusal = self._transfer.rejection_reason(now, frame.target)
        if refusal is not None:
            answer(refusal, True)
        self._transfer.begin(
            now, lambda given_up: None if given_up else answer(self._transfer.abort_reason, False), frame.target
        )

    def on_failure(self, frame: TransferFailure) -> None:
        wish = self._requests.get(frame.number)
        if wish is not None:
            wish.fail(TransferRejected(frame.reason) if frame.final else Unavailable(frame.reason))

    def close(self) -> None:
        """The node stops."""
        for wish in self._requests.values():
            wish.fail(Unavailable("the node stops"))
        self._requests.clear()
