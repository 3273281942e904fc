"""FIFO queues of parked requests, and the coordination between queues that share a resource.

A `WaiterGroup` holds the requests that the same work can satisfy. It evaluates `Machine.offer` when an entry touches a
topic of the last offer, when the offer's deadline passes, and when a woken request finishes. It wakes as many waiters
as the offer counts, minus the shares of those already woken: one new message wakes one request, and ten wake ten. If
there are more items than waiters, it divides them evenly, and a request that accepts several asks for its share.
A waiter from which all the work is withheld keeps its position, and those after it are served.

No wakeup is lost, because the group checks again whether a woken request succeeds, fails, finds nothing or disconnects.
A check and the registration of its topics happen in one step of the event loop, so no entry is applied in between.

Several groups may draw on one resource, such as a pool that tasks of many runs need. A freed unit then appears in the
offer of every group. `Contention` counts the shares of the requests woken for it and blocks the other groups until they
finish, so this node proposes once per unit, however many runs wait.
"""

import asyncio
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import count
from operator import attrgetter

from runstate_api.core.replica import Replica
from runstate_api.longpoll.watchers import Poll, Watcher, WatchRegistry
from runstate_statemachine.core.declarations import Offer
from runstate_statemachine.schema.errors import ApiError
from runstate_statemachine.schema.types import Request
from runstate_statemachine.store.tables import Topic


class Contention:
    """Counts the shares of woken requests per shared resource on one node, and tracks the groups that they block."""

    def __init__(self) -> None:
        self._pending: Counter[Topic] = Counter()
        self._blocked: dict[Topic, dict[Watcher, None]] = {}  # each in FIFO order

    def available(self, shared: Sequence[tuple[Topic, int]], wanted: int, watcher: Watcher) -> int:
        """Return how many of `wanted` items may be shared out now, given `Offer.shared`.

        If woken requests limit the number, `watcher` is woken when one of them finishes.
        """
        scarcest, least = None, wanted
        for resource, times in shared:
            left = max(times - self._pending[resource], 0)
            if left < least:
                scarcest, least = resource, left
        if scarcest is not None and self._pending[scarcest]:  # otherwise no pending request would free anything
            self._blocked.setdefault(scarcest, {})[watcher] = None
        return least

    def begin(self, resources: Sequence[Topic], share: int) -> None:
        """Count a woken request's share against each resource."""
        for resource in resources:
            self._pending[resource] += share

    def end(self, resources: Sequence[Topic], share: int) -> None:
        """Stop counting a request that has finished, successfully or not, and wake the groups that it blocked."""
        for resource in resources:
            self._pending[resource] -= share
            if not self._pending[resource]:
                del self._pending[resource]
            for watcher in self._blocked.pop(resource, ()):
                watcher.wake()


# The first and longest backoff after a proposal finds nothing although no topic was touched. It keeps an inaccurate
# offer from filling the log.
BACKOFF_SECONDS = (0.01, 1.0)
MIN_DELAY_SECONDS = 0.001  # the timer may fire slightly before the cluster's clock reaches the deadline


class Waiter:
    """One parked request. It is queued, woken or failed.

    Attributes:
        size: How many items it accepts.
        number: Its arrival order in the group.
        share: How many items it was woken for.
        resources: The shared resources that it was woken for.
        failure: The error that it must return.
        failed_at: The log index of the state that caused `failure`.
        poll: The poll that it sleeps on, once it waits.
    """

    __slots__ = (
        "actor",
        "failed_at",
        "failure",
        "number",
        "operation",
        "poll",
        "queued",
        "request",
        "resources",
        "share",
        "size",
        "woken",
    )

    def __init__(self, operation: str, request: Request, actor: bytes, size: int) -> None:
        self.number = 0
        self.operation = operation
        self.size = self.share = size
        self.request = request
        self.actor = actor
        self.queued = False
        self.woken = False
        self.resources: tuple[Topic, ...] = ()
        self.failure: Exception | None = None
        self.failed_at = 0
        self.poll: Poll | None = None

    def notify(self) -> None:
        """Mark the waiter as dequeued and resume its request."""
        self.queued = False
        if self.poll is not None:
            self.poll.wake()


class WaiterGroup:
    """The requests that the same work can satisfy, in arrival order. `when_empty` is called when none is left."""

    def __init__(
        self,
        replica: Replica,
        registry: WatchRegistry,
        contention: Contention,
        space: str,
        when_empty: Callable[[], object],
    ) -> None:
        self._machine = replica.machine
        self._registry = registry
        self._contention = contention
        self._space = space
        self._when_empty = when_empty
        self._loop = asyncio.get_running_loop()
        self._queue: list[Waiter] = []  # in arrival order, so requeued waiters come first
        self._numbers = count()
        self._promised = 0  # the shares of the waiters that were woken and have not finished
        self._topics: tuple[Topic, ...] = ()  # registered with the WatchRegistry
        self._withheld = False  # whether the last offer left out work that a new waiter might get
        self._next_check: asyncio.Handle | None = None  # scheduled for the next loop iteration
        self._timer: asyncio.TimerHandle | None = None
        self._empty_index = 0  # the last entry in which a proposal of this group found nothing
        self._backoff_seconds = 0.0
        self._backoff_until = 0.0

    @property
    def empty(self) -> bool:
        return not self._queue and not self._promised

    def try_wake(self, waiter: Waiter) -> bool:
        """Wake a new waiter if the queue is empty and local state has unclaimed work. Return whether it was woken.

        Stale local state is harmless: the state machine checks the proposal, which at worst finds nothing.
        """
        if self._queue or self._backoff_seconds:
            return False
        try:
            offer = self._offer_for(waiter)
        except ApiError:
            return False
        if self._count(offer) <= self._promised or not self._contention.available(offer.shared, 1, self):
            return False
        waiter.number = next(self._numbers)
        self._wake(waiter, offer, waiter.size)
        return True

    def enter(self, waiter: Waiter, *, can_wait: bool) -> None:
        """Add a waiter, and wake it if work is available. Unless it `can_wait`, call this after a ReadIndex.

        An error of `offer` is stored in the waiter if `can_wait`, and raised otherwise.
        """
        waiter.number = next(self._numbers)
        if not can_wait:  # ignore woken waiters, so that a 204 really means that there is no work
            offer = self._offer_for(waiter)
            if self._count(offer):
                self._wake(waiter, offer, waiter.size)
            return
        waiter.queued = True
        self._queue.append(waiter)
        if len(self._queue) == 1:  # with earlier waiters, either there is no work or a check is pending
            self._check()
        elif self._withheld:
            self.wake()

    def leave(self, waiter: Waiter) -> None:
        """Remove a waiter that has finished or given up."""
        if waiter.queued:
            waiter.queued = False
            del self._queue[bisect_left(self._queue, waiter.number, key=_number)]
        elif waiter.woken:
            self._finish(waiter)
            self.wake()
        if not self._queue:
            self._go_idle()

    def requeue(self, waiter: Waiter, index: int) -> None:
        """Return a woken waiter to its position, because its proposal found nothing in the entry at `index`."""
        self._finish(waiter)
        waiter.queued = True
        insort(self._queue, waiter, key=_number)
        self._empty_index = max(self._empty_index, index)
        first, longest = BACKOFF_SECONDS
        self._backoff_seconds = min(max(first, 2 * self._backoff_seconds), longest)
        self._backoff_until = self._loop.time() + self._backoff_seconds
        self.wake()

    def wake(self) -> None:
        """Schedule one check in the next loop iteration, covering all changes until then."""
        if self._next_check is None:
            self._next_check = self._loop.call_soon(self._check)

    def _check(self) -> None:
        """Wake as many waiters as there is work for."""
        self._cancel_check()
        start, offer = self._first_servable()
        if offer is None:
            self._go_idle()
            return
        self._withheld = offer.withheld
        available = self._count(offer)
        now = self._loop.time()
        # Include the entry that found nothing: a later operation in it may have touched a topic.
        if self._backoff_seconds and (
            not available or self._registry.touched_since(self._empty_index - 1, offer.topics)
        ):
            self._backoff_seconds = 0.0
        paused = self._backoff_seconds > 0 and now < self._backoff_until
        if not paused and available > self._promised:
            items = self._contention.available(offer.shared, available - self._promised, self)
            self._share_out(offer, items, start)
        if not self._queue:
            self._go_idle()
            return
        if offer.topics != self._topics:
            self._registry.unregister(self, self._topics)
            self._topics = offer.topics
            self._registry.register(self, offer.topics)
        if paused:
            self._timer = self._loop.call_at(self._backoff_until, self._check)
        elif not available and offer.again_at_ms is not None:
            ahead_seconds = (offer.again_at_ms - self._machine.read_wall_ms()) / 1000
            self._timer = self._loop.call_at(now + max(ahead_seconds, MIN_DELAY_SECONDS), self._check)

    def _share_out(self, offer: Offer, items: int, start: int) -> None:
        """Divide the items evenly among the waiters from position `start` on, and wake those that get any.

        Other nodes divide the same items among their waiters, so a node leaves a share for each of them. A worker that
        can take more asks again at once.
        """
        each, extra = divmod(items, max(len(self._queue) - start, len(self._machine.members())))
        for position, waiter in enumerate(self._queue[start : start + items]):
            self._wake(waiter, offer, min(each + (position < extra), waiter.size))
        del self._queue[start : start + items]

    def _offer_for(self, waiter: Waiter) -> Offer:
        return self._machine.offer(waiter.operation, waiter.request, self._space, waiter.actor)

    def _first_servable(self) -> tuple[int, Offer | None]:
        """Return the position and offer of the first waiter from which not all work is withheld, else of the first.

        The offer includes the topics and deadlines of the skipped waiters. It is None if no waiter is left.
        """
        offers: list[Offer] = []
        start = 0
        while (offer := self._offer_at(len(offers))) is not None:
            offers.append(offer)
            if not offer.withheld or self._count(offer):
                start = len(offers) - 1
                break
        if len(offers) <= 1:
            return 0, offers[0] if offers else None
        return start, replace(
            offers[start],
            topics=tuple(dict.fromkeys(topic for one in offers for topic in one.topics)),
            again_at_ms=min((one.again_at_ms for one in offers if one.again_at_ms is not None), default=None),
            withheld=offers[-1].withheld,
        )

    def _offer_at(self, position: int) -> Offer | None:
        """Return the offer for the waiter at a position, or None past the end. Waiters whose offer raises fail."""
        failed = position
        offer = None
        while offer is None and failed < len(self._queue):
            self._registry.keep_alive()  # when a run ends, this loop fails all its waiters
            first = self._queue[failed]
            try:
                offer = self._offer_for(first)
            except Exception as failure:  # an API error or a bug; waiting would fix neither
                first.failure, first.failed_at = failure, self._machine.index
                first.notify()
                failed += 1
        del self._queue[position:failed]
        return offer

    def _count(self, offer: Offer) -> int:
        """Return how many items to share out.

        Work that time alone makes available appears only with an entry of that time, so one waiter is woken to write
        it.
        """
        due = offer.again_at_ms is not None and offer.again_at_ms <= self._machine.read_wall_ms()
        return offer.count or int(due)

    def _wake(self, waiter: Waiter, offer: Offer, share: int) -> None:
        waiter.woken, waiter.share = True, share
        self._promised += share
        waiter.resources = tuple(resource for resource, _ in offer.shared)
        self._contention.begin(waiter.resources, share)
        waiter.notify()

    def _finish(self, waiter: Waiter) -> None:
        """Stop counting a woken waiter, whether or not it proposed."""
        waiter.woken = False
        self._promised -= waiter.share
        self._contention.end(waiter.resources, waiter.share)

    def _cancel_check(self) -> None:
        """Cancel any scheduled check."""
        if self._next_check is not None:
            self._next_check.cancel()
            self._next_check = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _go_idle(self) -> None:
        """Stop watching for changes, because the queue is empty."""
        self._cancel_check()
        self._registry.unregister(self, self._topics)
        self._topics = ()
        if self.empty:
            self._when_empty()


_number = attrgetter("number")
