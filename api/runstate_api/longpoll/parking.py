"""Parked requests: long polls for work that goes to one of many workers. They wait on this node, outside the log.

Requests that the same work can satisfy form a `WaiterGroup`, which wakes them in FIFO order. A woken request proposes
its operation. If another node or group was faster, it returns to its old position. If its client has disconnected, the
wakeup passes to the next waiter.

A request joins its group before it is authorized, so that the checks of many share one ReadIndex. That is safe because
work is delivered only by an operation, which the state machine authorizes. Every other response waits for the check.
"""

from collections.abc import Awaitable, Callable, Hashable

from runstate_api.core.counters import HttpCounters
from runstate_api.core.replica import Replica
from runstate_api.core.shared_rounds import SharedRounds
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
    """The waiter groups of one node."""

    def __init__(self, replica: Replica, registry: WatchRegistry, rounds: SharedRounds, counters: HttpCounters) -> None:
        self._replica = replica
        self._registry = registry
        self._rounds = rounds
        self._counters = counters
        self._contention = Contention()
        self._groups: dict[Hashable, WaiterGroup] = {}

    def __len__(self) -> int:
        """Return the number of waiter groups."""
        return len(self._groups)

    async def serve(
        self,
        declared: Operation,
        call: Call,
        request: Request,
        wait_ms: int,
        running: InFlightOperation | None,
        confirm: Callable[[], Awaitable[Outcome | None]],
        propose: Callable[[int], Awaitable[Outcome]],
    ) -> Outcome:
        """Run an operation declared with `park`. Return its outcome, or 204 if no work arrives within `wait_ms`.

        `confirm` waits for a ReadIndex and authorizes the caller. It returns the stored response if the request is a
        retry. `propose` proposes the operation for at most the given number of items.

        Raises NoResponse if the client has disconnected, and any error of `offer`, `confirm` or `propose`.
        """
        until = call.wait_ends_at(wait_ms / 1000)
        can_wait = wait_ms > 0 and call.connection is not None
        assert declared.park is not None
        size = getattr(request, declared.park.size_field) if declared.park.size_field else 1
        waiter = Waiter(declared.name, request, call.actor, size)
        group = self._group(declared, call.space, request)
        try:
            if not group.try_wake(waiter):
                if not can_wait:
                    if (stored := await confirm()) is not None:
                        return stored
                    group = self._group(declared, call.space, request)  # the group may have been dropped meanwhile
                group.enter(waiter, can_wait=can_wait)
            checked = waiter.woken  # by its proposal
            if running is None and call.connection is not None and call.connection.lost:
                raise NoResponse
            if waiter.woken:
                outcome = await self._propose(group, waiter, propose)
                if not _found_nothing(outcome) or not can_wait:
                    return outcome
            elif not can_wait:
                return self._no_content()
            call.waited = True
            with track_presence(call.connection, running) as presence, self._registry.poll(presence, until) as poll:
                waiter.poll = poll
                if not checked:
                    self._rounds.call_next(poll.wake)
                while True:
                    call.timeout_response = (NO_CONTENT, None) if checked else None
                    while waiter.queued and await poll.wait_touched(()) and checked:
                        pass
                    if poll.end_reason is EndReason.GONE or not presence.connected:
                        raise NoResponse  # even within the grace period; a retry joins the end of the queue
                    if not checked and (not waiter.woken or poll.end_reason is not None):
                        if (stored := await confirm()) is not None:
                            return stored
                        if waiter.failure is not None:  # it may come from stale state
                            waiter.failure, group = None, self._group(declared, call.space, request)
                            group.enter(waiter, can_wait=True)
                        checked = True
                        continue
                    if waiter.failure is not None:
                        call.read_index = waiter.failed_at
                        raise waiter.failure
                    if poll.end_reason is not None:
                        return self._no_content()
                    outcome, checked = await self._propose(group, waiter, propose), True
                    if not _found_nothing(outcome):
                        return outcome
        finally:
            group.leave(waiter)

    async def _propose(
        self, group: WaiterGroup, waiter: Waiter, propose: Callable[[int], Awaitable[Outcome]]
    ) -> Outcome:
        outcome = await propose(waiter.share)
        if _found_nothing(outcome):
            self._counters.empty_wakeups += 1
            group.requeue(waiter, outcome.index)
        return outcome

    def _no_content(self) -> Outcome:
        return Outcome(NO_CONTENT, "", b"", self._replica.machine.index, 0)

    def _group(self, declared: Operation, space: str, request: Request) -> WaiterGroup:
        assert declared.park is not None
        key = (space, declared.park.offer, declared.park.group(request))
        group = self._groups.get(key)
        if group is None:
            group = self._groups[key] = WaiterGroup(
                self._replica, self._registry, self._contention, space, lambda: self._drop(key)
            )
        return group

    def _drop(self, key: Hashable) -> None:
        if key in self._groups and self._groups[key].empty:
            del self._groups[key]
