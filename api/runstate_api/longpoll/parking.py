"""Parked requests: they wait at their node, without a trace in the log, for what is handed out to one of many.

Those that can be served by the same things are one crowd, which wakes its first when something is there (`crowds`). Who
was woken proposes its operation. If somebody else was faster, at another node or in another crowd, it goes back to its
old place. A client that goes takes nothing: what it was woken for passes on.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable

from runstate_api.core.counters import HttpCounters
from runstate_api.core.replica import Replica
from runstate_api.http.endpoint import NoResponse
from runstate_api.http.request import Call
from runstate_api.longpoll.in_flight import InFlightOperation, track_presence
from runstate_api.longpoll.waiter_groups import Contention, Waiter, WaiterGroup
from runstate_api.longpoll.watchers import EndReason, WatchRegistry
from runstate_statemachine.core.declarations import Operation
from runstate_statemachine.machine import Outcome
from runstate_statemachine.schema.types import Request

NO_CONTENT = 204


def _found_nothing(outcome: Outcome) -> bool:
    """Return whether there was nothing to deliver. A replayed 204 is final: its key can never get a delivery."""
    return outcome.status == NO_CONTENT and not outcome.replayed


class ParkedRequests:
    """All crowds of one node."""

    def __init__(self, replica: Replica, hub: WatchRegistry, measures: HttpCounters) -> None:
        self._replica = replica
        self._registry = hub
        self._counters = measures
        self._contention = Contention()
        self._groups: dict[Hashable, WaiterGroup] = {}

    def __len__(self) -> int:
        """Crowds at this moment."""
        return len(self._groups)

    async def serve(
        self,
        declared: Operation,
        call: Call,
        request: Request,
        wait_ms: int,
        running: InFlightOperation | None,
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
        place = Waiter(request, call.actor)
        crowd = self._group(declared, call.space, request)
        try:
            if not crowd.try_wake(place):
                kept = await confirm()
                if kept is not None:
                    return kept
                crowd = self._group(declared, call.space, request)  # the first one may have ended meanwhile
                crowd.enter(place, patient=patient)
            if running is None and call.connection is not None and call.connection.lost:
                raise NoResponse
            if place.woken:
                outcome = await self._propose(crowd, place, propose)
                if not _found_nothing(outcome) or not patient:
                    return outcome
            elif not patient:
                return self._no_content()
            call.waited = True
            with track_presence(call.connection, running) as presence, self._registry.poll(presence, until) as poll:
                place.poll = poll
                while True:
                    while place.queued and await poll.wait_touched(()):
                        pass
                    if poll.end_reason is EndReason.GONE or not presence.connected:
                        raise NoResponse  # also for a moment: it takes nothing, and who comes back stands at the end
                    if place.failure is not None:
                        call.read_index = place.failed_at
                        raise place.failure
                    if poll.end_reason is not None:
                        return self._no_content()
                    outcome = await self._propose(crowd, place, propose)
                    if not _found_nothing(outcome):
                        return outcome
        finally:
            crowd.leave(place)

    async def _propose(self, crowd: WaiterGroup, place: Waiter, propose: Callable[[], Awaitable[Outcome]]) -> Outcome:
        outcome = await propose()
        if _found_nothing(outcome):
            self._counters.empty_wakeups += 1
            crowd.requeue(place, outcome.index)
        return outcome

    def _no_content(self) -> Outcome:
        return Outcome(NO_CONTENT, "", b"", self._replica.machine.index, 0)

    def _group(self, declared: Operation, space: str, request: Request) -> WaiterGroup:
        assert declared.park is not None
        key = (space, declared.name, declared.park.group(request))
        crowd = self._groups.get(key)
        if crowd is None:
            crowd = self._groups[key] = WaiterGroup(
                self._replica, self._registry, self._contention, declared.name, space, lambda: self._drop(key)
            )
        return crowd

    def _drop(self, key: Hashable) -> None:
        if key in self._groups and self._groups[key].empty:
            del self._groups[key]
