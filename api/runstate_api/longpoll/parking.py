"""Parked requests: they wait at their node, without a trace in the log, for what is handed out to one of many.

Those that can be served by the same things are one crowd, which wakes its first when something is there (`crowds`). Who
was woken proposes its operation. If somebody else was faster, at another node or in another crowd, it goes back to its
old place. A client that goes takes nothing: what it was woken for passes on.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable

from runstate_api.core.counters import Measures
from runstate_api.core.replica import Replica
from runstate_api.http.endpoint import NoAnswer
from runstate_api.http.request import Call
from runstate_api.longpoll.in_flight import Running, attended
from runstate_api.longpoll.waiter_groups import Contention, Crowd, Place
from runstate_api.longpoll.watchers import Hub, Over
from runstate_statemachine.core.declarations import Operation
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.types import Request

NOTHING = 204


def _in_vain(outcome: Outcome) -> bool:
    """Return whether there was nothing to deliver. A replayed 204 is final: its key can never get a delivery."""
    return outcome.status == NOTHING and not outcome.replayed


class Parking:
    """All crowds of one node."""

    def __init__(self, replica: Replica, hub: Hub, measures: Measures) -> None:
        self._replica = replica
        self._hub = hub
        self._measures = measures
        self._contention = Contention()
        self._crowds: dict[Hashable, Crowd] = {}

    def __len__(self) -> int:
        """Crowds at this moment."""
        return len(self._crowds)

    async def serve(
        self,
        declared: Operation,
        call: Call,
        request: Request,
        wait_ms: int,
        running: Running | None,
        confirm: Callable[[], Awaitable[Outcome | None]],
        propose: Callable[[], Awaitable[Outcome]],
    ) -> Outcome:
        """The outcome of an operation declared with `park`, 204 when nothing came in time.

        confirm: makes sure that this node's state is as new as the request and that the caller may ask; an answer that
        was kept for it. propose: proposes the operation, which the log judges. Raises what `offer` refuses, what these
        two raise, and NoAnswer when the client has gone.
        """
        until = call.started + wait_ms / 1000
        patient = wait_ms > 0 and call.connection is not None
        place = Place(request, call.actor)
        crowd = self._crowd(declared, call.space, request)
        try:
            if not crowd.serve_at_once(place):
                kept = await confirm()
                if kept is not None:
                    return kept
                crowd = self._crowd(declared, call.space, request)  # the first one may have ended meanwhile
                crowd.enter(place, patient=patient)
            if running is None and call.connection is not None and call.connection.lost:
                raise NoAnswer
            if place.woken:
                outcome = await self._propose(crowd, place, propose)
                if not _in_vain(outcome) or not patient:
                    return outcome
            elif not patient:
                return self._nothing()
            call.waited = True
            with attended(call.connection, running) as presence, self._hub.poll(presence, until) as poll:
                place.poll = poll
                while True:
                    while place.stands and await poll.touched(()):
                        pass
                    if poll.over is Over.GONE or not presence.here:
                        raise NoAnswer  # also for a moment: it takes nothing, and who comes back stands at the end
                    if place.failure is not None:
                        call.read_index = place.failed_at
                        raise place.failure
                    if poll.over is not None:
                        return self._nothing()
                    outcome = await self._propose(crowd, place, propose)
                    if not _in_vain(outcome):
                        return outcome
        finally:
            crowd.leave(place)

    async def _propose(self, crowd: Crowd, place: Place, propose: Callable[[], Awaitable[Outcome]]) -> Outcome:
        outcome = await propose()
        if _in_vain(outcome):
            self._measures.woken_in_vain += 1
            crowd.put_back(place, outcome.index)
        return outcome

    def _nothing(self) -> Outcome:
        return Outcome(NOTHING, "", b"", self._replica.machine.index, 0)

    def _crowd(self, declared: Operation, space: str, request: Request) -> Crowd:
        assert declared.park is not None
        key = (space, declared.name, declared.park.crowd(request))
        crowd = self._crowds.get(key)
        if crowd is None:
            crowd = self._crowds[key] = Crowd(
                self._replica, self._hub, self._contention, declared.name, space, lambda: self._drop(key)
            )
        return crowd

    def _drop(self, key: Hashable) -> None:
        if key in self._crowds and self._crowds[key].empty:
            del self._crowds[key]
