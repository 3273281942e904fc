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
from runstate_api.longpoll.watchers import Hub, Poll, Sleeper
from runstate_statemachine.core.declarations import Offer
from runstate_statemachine.schema.errors import Refused
from runstate_statemachine.schema.types import Request
from runstate_statemachine.store.tables import Topic


class Contention:
    """Who was woken for what at one node, and who is held back."""

    def __init__(self) -> None:
        self._taking: Counter[Topic] = Counter()
        self._held_back: dict[Topic, dict[Sleeper, None]] = {}  # in order

    def room(self, shared: Sequence[tuple[Topic, int]], wanted: int, sleeper: Sleeper) -> int:
        """How many of those wanted may be woken now. shared: as of `declare.Offer`.

        sleeper: woken when there may be room for more.
        """
        scarcest, least = None, wanted
        for thing, times in shared:
            left = max(times - self._taking[thing], 0)
            if left < least:
                scarcest, least = thing, left
        if scarcest is not None and self._taking[scarcest]:  # else nobody but its own are under way
            self._held_back.setdefault(scarcest, {})[sleeper] = None
        return least

    def begin(self, things: Sequence[Topic]) -> None:
        """Somebody was woken who is about to take some of each."""
        self._taking.update(things)

    def end(self, things: Sequence[Topic]) -> None:
        """That one is done, with or without."""
        for thing in things:
            self._taking[thing] -= 1
            if not self._taking[thing]:
                del self._taking[thing]
            for sleeper in self._held_back.pop(thing, ()):
                sleeper.wake()


# Between two proposals in vain of one crowd although nothing was touched: the first pause, and the longest. An offer
# that the machine does not keep must not fill the log.
PAUSE_SECONDS = (0.01, 1.0)
SOON_SECONDS = 0.001  # clocks run differently: what is due by now, but a moment too early


class Place:
    """One request in its crowd: stands in the line, or was woken, or has failed.

    number: of its arrival. things: what it was woken for that others may take from. failure: what it must answer,
    failed_at: the index of the state that says so. poll: by which it waits, once it does.
    """

    __slots__ = ("actor", "failed_at", "failure", "number", "poll", "request", "stands", "things", "woken")

    def __init__(self, request: Request, actor: bytes) -> None:
        self.number = 0
        self.request = request
        self.actor = actor
        self.stands = False
        self.woken = False
        self.things: tuple[Topic, ...] = ()
        self.failure: Exception | None = None
        self.failed_at = 0
        self.poll: Poll | None = None

    def call_up(self) -> None:
        """It stands in the line no longer."""
        self.stands = False
        if self.poll is not None:
            self.poll.wake()


class Crowd:
    """Requests that can be served by the same things. when_empty: told when nobody is left."""

    def __init__(
        self,
        replica: Replica,
        hub: Hub,
        contention: Contention,
        operation: str,
        space: str,
        when_empty: Callable[[], object],
    ) -> None:
        self._machine = replica.machine
        self._hub = hub
        self._contention = contention
        self._operation = operation
        self._space = space
        self._when_empty = when_empty
        self._loop = asyncio.get_running_loop()
        self._line: list[Place] = []  # by number; whoever was woken comes before all that were not
        self._numbers = count()
        self._woken = 0  # places that may propose and are not done
        self._topics: tuple[Topic, ...] = ()  # that are registered
        self._next_look: asyncio.Handle | None = None  # in the next turn of the loop
        self._timer: asyncio.TimerHandle | None = None
        self._vain_index = 0  # of the last entry in which one of these found nothing
        self._pause_seconds = 0.0
        self._paused_until = 0.0

    @property
    def empty(self) -> bool:
        return not self._line and not self._woken

    def serve_at_once(self, place: Place) -> bool:
        """Wake it if nobody stands before it and this node's own state has something left for it.

        That state may be old. Then it is woken in vain, at worst, and what may not be is refused where it is applied.
        """
        if self._line or self._pause_seconds:
            return False
        try:
            offer = self._machine.offer(self._operation, place.request, self._space, place.actor)
        except Refused:
            return False
        if self._count(offer) <= self._woken or not self._contention.room(offer.shared, 1, self):
            return False
        place.number = next(self._numbers)
        self._wake(place, offer)
        return True

    def enter(self, place: Place, *, patient: bool) -> None:
        """Woken at once if something is there for it. To be called behind a read index.

        Raises what `offer` refuses, unless it is patient: then it has failed.
        """
        place.number = next(self._numbers)
        if not patient:  # it is told the truth about what is there, whoever else is under way
            offer = self._machine.offer(self._operation, place.request, self._space, place.actor)
            if self._count(offer):
                self._wake(place, offer)
            return
        place.stands = True
        self._line.append(place)
        if len(self._line) == 1:  # where others stand there is nothing, or a look is to come
            self._look()

    def leave(self, place: Place) -> None:
        """It is done, or wants no more."""
        if place.stands:
            place.stands = False
            del self._line[bisect_left(self._line, place.number, key=_number)]
        elif place.woken:
            self._done(place)
            self.wake()
        if not self._line:
            self._rest()

    def put_back(self, place: Place, index: int) -> None:
        """What it was woken for was not there any more in the entry of that index."""
        self._done(place)
        place.stands = True
        insort(self._line, place, key=_number)
        self._vain_index = max(self._vain_index, index)
        first, longest = PAUSE_SECONDS
        self._pause_seconds = min(max(first, 2 * self._pause_seconds), longest)
        self._paused_until = self._loop.time() + self._pause_seconds
        self.wake()

    def wake(self) -> None:
        """Look in the next turn of the loop, once for all that was touched until then."""
        if self._next_look is None:
            self._next_look = self._loop.call_soon(self._look)

    def _look(self) -> None:
        """Wake as many as can be served."""
        self._settle()
        offer = self._offer()
        if offer is None:
            self._rest()
            return
        there = self._count(offer)
        now = self._loop.time()
        # The entry that came to nothing counts too: what it touched may have come later in it.
        if self._pause_seconds and (not there or self._hub.touched_since(self._vain_index - 1, offer.topics)):
            self._pause_seconds = 0.0
        paused = self._pause_seconds > 0 and now < self._paused_until
        free = 0 if paused else min(max(there - self._woken, 0), len(self._line))
        free = self._contention.room(offer.shared, free, self)
        for place in self._line[:free]:
            self._wake(place, offer)
        del self._line[:free]
        if not self._line:
            self._rest()
            return
        if offer.topics != self._topics:
            self._hub.forget(self, self._topics)
            self._topics = offer.topics
            self._hub.register(self, offer.topics)
        if paused:
            self._timer = self._loop.call_at(self._paused_until, self._look)
        elif not there and offer.again_at_ms is not None:
            ahead_seconds = (offer.again_at_ms - self._machine.told_wall_ms()) / 1000
            self._timer = self._loop.call_at(now + max(ahead_seconds, SOON_SECONDS), self._look)

    def _offer(self) -> Offer | None:
        """What there is for the first in line; None when nobody is in it. Who must not wait any more has failed."""
        failed = 0
        offer = None
        while offer is None and failed < len(self._line):
            first = self._line[failed]
            try:
                offer = self._machine.offer(self._operation, first.request, self._space, first.actor)
            except Exception as failure:  # a refusal, or a defect, which is not worth waiting for either
                first.failure, first.failed_at = failure, self._machine.index
                first.call_up()
                failed += 1
        del self._line[:failed]
        return offer

    def _count(self, offer: Offer) -> int:
        """How many to wake. What time alone brings is there with an entry of that time, so one is woken to make it."""
        due = offer.again_at_ms is not None and offer.again_at_ms <= self._machine.told_wall_ms()
        return offer.count or int(due)

    def _wake(self, place: Place, offer: Offer) -> None:
        place.woken = True
        self._woken += 1
        place.things = tuple(thing for thing, _ in offer.shared)
        self._contention.begin(place.things)
        place.call_up()

    def _done(self, place: Place) -> None:
        """It has proposed, or never will."""
        place.woken = False
        self._woken -= 1
        self._contention.end(place.things)

    def _settle(self) -> None:
        """No look is to come any more."""
        if self._next_look is not None:
            self._next_look.cancel()
            self._next_look = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _rest(self) -> None:
        """Nobody stands in the line, so nothing needs to be known."""
        self._settle()
        self._hub.forget(self, self._topics)
        self._topics = ()
        if self.empty:
            self._when_empty()


_number = attrgetter("number")
