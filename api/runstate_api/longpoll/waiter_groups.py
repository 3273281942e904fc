"""A crowd: requests that can be served by the same things, in order of their arrival at this node.

A crowd looks (`Machine.offer`) when an entry touched what its last look depended on, when a time has come, and when one
that it woke is done. As many of the first in line are woken as the offer counts, less those that were woken before and
are not done: one new message wakes one request, ten in one entry wake ten.

No wake is lost: whatever becomes of one that was woken (served, refused, in vain, gone), the crowd looks again. So when
nobody is under way, nobody waits for what is there. A look and the registration of what it depended on are one step of
the loop, so nothing can be applied in between. What other crowds may take as well is asked for once: see `contention`.

What several crowds take from: the units of a pool, say, that tasks of many runs need.

Each crowd judges for itself what is there for it, so one unit that comes free is there for all of them at once. Those
who were woken for it count here until they are done, and a crowd that would wake more than it can be given to is held
back until then: one unit is asked for once at this node, however many runs wait for it.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import count
from operator import attrgetter

from runstate_api.core.replica import Replica
from runstate_api.longpoll.watchers import Poll, Watcher, WatchRegistry
from runstate_statemachine.core.declarations import Offer
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.schema.types import Request
from runstate_statemachine.store.tables import Topic


class Contention:
    """Who was woken for what at one node, and who is held back."""

    def __init__(self) -> None:
        self._pending: Counter[Topic] = Counter()
        self._blocked: dict[Topic, dict[Watcher, None]] = {}  # in order

    def available(self, shared: Sequence[tuple[Topic, int]], wanted: int, sleeper: Watcher) -> int:
        """How many of those wanted may be woken now. shared: as of `declare.Offer`.

        sleeper: woken when there may be room for more.
        """
        scarcest, least = None, wanted
        for thing, times in shared:
            left = max(times - self._pending[thing], 0)
            if left < least:
                scarcest, least = thing, left
        if scarcest is not None and self._pending[scarcest]:  # else nobody but its own are under way
            self._blocked.setdefault(scarcest, {})[sleeper] = None
        return least

    def begin(self, things: Sequence[Topic]) -> None:
        """Somebody was woken who is about to take some of each."""
        self._pending.update(things)

    def end(self, things: Sequence[Topic]) -> None:
        """That one is done, with or without."""
        for thing in things:
            self._pending[thing] -= 1
            if not self._pending[thing]:
                del self._pending[thing]
            for sleeper in self._blocked.pop(thing, ()):
                sleeper.wake()


# Between two proposals in vain of one crowd although nothing was touched: the first pause, and the longest. An offer
# that the machine does not keep must not fill the log.
BACKOFF_SECONDS = (0.01, 1.0)
MIN_DELAY_SECONDS = 0.001  # clocks run differently: what is due by now, but a moment too early


class Waiter:
    """One request in its crowd: stands in the line, or was woken, or has failed.

    number: of its arrival. things: what it was woken for that others may take from. failure: what it must answer,
    failed_at: the index of the state that says so. poll: by which it waits, once it does.
    """

    __slots__ = ("actor", "failed_at", "failure", "number", "poll", "queued", "request", "resources", "woken")

    def __init__(self, request: Request, actor: bytes) -> None:
        self.number = 0
        self.request = request
        self.actor = actor
        self.queued = False
        self.woken = False
        self.resources: tuple[Topic, ...] = ()
        self.failure: Exception | None = None
        self.failed_at = 0
        self.poll: Poll | None = None

    def notify(self) -> None:
        """It stands in the line no longer."""
        self.queued = False
        if self.poll is not None:
            self.poll.wake()


class WaiterGroup:
    """Requests that can be served by the same things. when_empty: told when nobody is left."""

    def __init__(
        self,
        replica: Replica,
        hub: WatchRegistry,
        contention: Contention,
        operation: str,
        space: str,
        when_empty: Callable[[], object],
    ) -> None:
        self._machine = replica.machine
        self._registry = hub
        self._contention = contention
        self._operation = operation
        self._space = space
        self._when_empty = when_empty
        self._loop = asyncio.get_running_loop()
        self._queue: list[Waiter] = []  # by number; whoever was woken comes before all that were not
        self._numbers = count()
        self._woken = 0  # places that may propose and are not done
        self._topics: tuple[Topic, ...] = ()  # that are registered
        self._next_check: asyncio.Handle | None = None  # in the next turn of the loop
        self._timer: asyncio.TimerHandle | None = None
        self._empty_index = 0  # of the last entry in which one of these found nothing
        self._backoff_seconds = 0.0
        self._backoff_until = 0.0

    @property
    def empty(self) -> bool:
        return not self._queue and not self._woken

    def try_wake(self, place: Waiter) -> bool:
        """Wake it if nobody stands before it and this node's own state has something left for it.

        That state may be old. Then it is woken in vain, at worst, and what may not be is refused where it is applied.
        """
        if self._queue or self._backoff_seconds:
            return False
        try:
            offer = self._machine.offer(self._operation, place.request, self._space, place.actor)
        except ApiError:
            return False
        if self._count(offer) <= self._woken or not self._contention.available(offer.shared, 1, self):
            return False
        place.number = next(self._numbers)
        self._wake(place, offer)
        return True

    def enter(self, place: Waiter, *, patient: bool) -> None:
        """Woken at once if something is there for it. To be called behind a read index.

        Raises what `offer` refuses, unless it is patient: then it has failed.
        """
        place.number = next(self._numbers)
        if not patient:  # it is told the truth about what is there, whoever else is under way
            offer = self._machine.offer(self._operation, place.request, self._space, place.actor)
            if self._count(offer):
                self._wake(place, offer)
            return
        place.queued = True
        self._queue.append(place)
        if len(self._queue) == 1:  # where others stand there is nothing, or a look is to come
            self._check()

    def leave(self, place: Waiter) -> None:
        """It is done, or wants no more."""
        if place.queued:
            place.queued = False
            del self._queue[bisect_left(self._queue, place.number, key=_number)]
        elif place.woken:
            self._finish(place)
            self.wake()
        if not self._queue:
            self._go_idle()

    def requeue(self, place: Waiter, index: int) -> None:
        """What it was woken for was not there any more in the entry of that index."""
        self._finish(place)
        place.queued = True
        insort(self._queue, place, key=_number)
        self._empty_index = max(self._empty_index, index)
        first, longest = BACKOFF_SECONDS
        self._backoff_seconds = min(max(first, 2 * self._backoff_seconds), longest)
        self._backoff_until = self._loop.time() + self._backoff_seconds
        self.wake()

    def wake(self) -> None:
        """Look in the next turn of the loop, once for all that was touched until then."""
        if self._next_check is None:
            self._next_check = self._loop.call_soon(self._check)

    def _check(self) -> None:
        """Wake as many as can be served."""
        self._cancel_check()
        offer = self._offer()
        if offer is None:
            self._go_idle()
            return
        there = self._count(offer)
        now = self._loop.time()
        # The entry that came to nothing counts too: what it touched may have come later in it.
        if self._backoff_seconds and (not there or self._registry.touched_since(self._empty_index - 1, offer.topics)):
            self._backoff_seconds = 0.0
        paused = self._backoff_seconds > 0 and now < self._backoff_until
        free = 0 if paused else min(max(there - self._woken, 0), len(self._queue))
        free = self._contention.available(offer.shared, free, self)
        for place in self._queue[:free]:
            self._wake(place, offer)
        del self._queue[:free]
        if not self._queue:
            self._go_idle()
            return
        if offer.topics != self._topics:
            self._registry.unregister(self, self._topics)
            self._topics = offer.topics
            self._registry.register(self, offer.topics)
        if paused:
            self._timer = self._loop.call_at(self._backoff_until, self._check)
        elif not there and offer.again_at_ms is not None:
            ahead_seconds = (offer.again_at_ms - self._machine.read_wall_ms()) / 1000
            self._timer = self._loop.call_at(now + max(ahead_seconds, MIN_DELAY_SECONDS), self._check)

    def _offer(self) -> Offer | None:
        """What there is for the first in line; None when nobody is in it. Who must not wait any more has failed."""
        failed = 0
        offer = None
        while offer is None and failed < len(self._queue):
            first = self._queue[failed]
            try:
                offer = self._machine.offer(self._operation, first.request, self._space, first.actor)
            except Exception as failure:  # a refusal, or a defect, which is not worth waiting for either
                first.failure, first.failed_at = failure, self._machine.index
                first.notify()
                failed += 1
        del self._queue[:failed]
        return offer

    def _count(self, offer: Offer) -> int:
        """How many to wake. What time alone brings is there with an entry of that time, so one is woken to make it."""
        due = offer.again_at_ms is not None and offer.again_at_ms <= self._machine.read_wall_ms()
        return offer.count or int(due)

    def _wake(self, place: Waiter, offer: Offer) -> None:
        place.woken = True
        self._woken += 1
        place.resources = tuple(thing for thing, _ in offer.shared)
        self._contention.begin(place.resources)
        place.notify()

    def _finish(self, place: Waiter) -> None:
        """It has proposed, or never will."""
        place.woken = False
        self._woken -= 1
        self._contention.end(place.resources)

    def _cancel_check(self) -> None:
        """No look is to come any more."""
        if self._next_check is not None:
            self._next_check.cancel()
            self._next_check = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _go_idle(self) -> None:
        """Nobody stands in the line, so nothing needs to be known."""
        self._cancel_check()
        self._registry.unregister(self, self._topics)
        self._topics = ()
        if self.empty:
            self._when_empty()


_number = attrgetter("number")
