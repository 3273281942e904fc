"""An operator's wish that somebody else leads: taken at any node, granted by the leader, settled by who leads then.

The node that was asked tells the leader, once. The leader begins (`cluster.handover`) or says why not; success is not
answered, because the node sees by itself who leads. Nothing is decided here: a wish that is lost is a wish that ends at
its deadline, with whoever leads leading on.
"""

import asyncio
from dataclasses import dataclass

from cluster.engine import Engine
from cluster.frames import HandOver, NotHandedOver
from cluster.handover import Handover
from cluster.outbox import Outbox
from cluster.proposer import Unavailable


class HandoverRefused(Exception):
    """Leadership cannot be handed over, or not to that member. The message says why."""


@dataclass
class _Wish:
    """asked_term: of the leader that was told; 0 before."""

    target: str | None
    deadline: float
    future: asyncio.Future[str]
    asked_term: int = 0

    def refuse(self, error: Exception) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class HandoverRequests:
    def __init__(self, engine: Engine, outbox: Outbox, handover: Handover) -> None:
        self._engine = engine
        self._outbox = outbox
        self._handover = handover
        self._wishes: dict[int, _Wish] = {}
        self._number = 0

    def submit(self, target: str | None, deadline: float) -> asyncio.Future[str]:
        """target: who shall lead; None for the follower that is furthest. deadline: by the monotonic clock.

        Returns the future leader's id. Its exceptions: HandoverRefused, and Unavailable when nobody took over in time.
        """
        future: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._number += 1
        self._wishes[self._number] = _Wish(target, deadline, future)
        return future

    def tick(self, now: float) -> None:
        """Called several times a second."""
        for number, wish in list(self._wishes.items()):
            if not wish.future.done():
                self._look_at(number, wish, now)
            if wish.future.done():
                del self._wishes[number]

    def _look_at(self, number: int, wish: _Wish, now: float) -> None:
        engine = self._engine
        leader_id = engine.leader_id
        if leader_id is not None and wish.target == leader_id:
            wish.future.set_result(leader_id)
        elif leader_id is not None and engine.term > wish.asked_term > 0:
            if wish.target is None:
                wish.future.set_result(leader_id)
            else:
                wish.refuse(Unavailable(f"{leader_id} leads now, and not {wish.target}"))
        elif now >= wish.deadline:
            wish.refuse(Unavailable("nobody took leadership over in time"))
        elif leader_id == engine.node_id and not wish.asked_term:
            wish.asked_term = engine.term
            refusal = self._handover.refusal(now, wish.target)
            if refusal is not None:
                wish.refuse(HandoverRefused(refusal))
            self._handover.begin(now, lambda given_up: self._ended(number, given_up), wish.target)
        elif leader_id is not None and not wish.asked_term and engine.is_connected(leader_id):
            wish.asked_term = engine.term
            self._outbox.put(leader_id, HandOver(engine.term, number, wish.target))

    def _ended(self, number: int, given_up: bool) -> None:
        if not given_up and number in self._wishes:
            self._wishes[number].refuse(Unavailable(self._handover.undone))

    # ------------------------------------------------------------------ frames

    def on_hand_over(self, node_id: str, frame: HandOver, now: float) -> None:
        """At the leader: a node passes an operator's wish on."""
        engine = self._engine

        def answer(reason: str, final: bool) -> None:
            self._outbox.put(node_id, NotHandedOver(engine.term, frame.number, reason, final))

        if not engine.is_leader or frame.term != engine.term:
            answer(f"{engine.node_id} does not lead", False)
            return
        refusal = self._handover.refusal(now, frame.target)
        if refusal is not None:
            answer(refusal, True)
        self._handover.begin(
            now, lambda given_up: None if given_up else answer(self._handover.undone, False), frame.target
        )

    def on_not_handed_over(self, frame: NotHandedOver) -> None:
        wish = self._wishes.get(frame.number)
        if wish is not None:
            wish.refuse(HandoverRefused(frame.reason) if frame.final else Unavailable(frame.reason))

    def close(self) -> None:
        """The node stops."""
        for wish in self._wishes.values():
            wish.refuse(Unavailable("the node stops"))
        self._wishes.clear()
