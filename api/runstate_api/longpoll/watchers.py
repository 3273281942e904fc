"""Long polls: who waits for what, woken by what an applied entry touched.

A poll registers the topics that its answer depends on and sleeps. The entry that touches one of them wakes it; nothing
polls, and a poll that nothing wakes costs one timer and one future. It also ends when its time is up, when its client
has gone, and when the node drains; then it is asked no more.

Everything runs on the node's loop, so between reading the machine and registering nothing can be applied. Where
something can (the outcome of an operation reaches its caller a moment after it was applied), `since` closes the gap:
what the last entries touched is remembered.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from typing import Protocol

from runstate_api.core.replica import Replica
from runstate_api.longpoll.client_presence import ClientPresence
from runstate_statemachine.machine import ApplyResult
from runstate_statemachine.schema.errors import RATE_LIMITED, ApiError
from runstate_statemachine.store.tables import Topic

RECENT_ENTRIES = 64  # entries; a caller learns its outcome a few entries later at most


class EndReason(Enum):
    """Why a poll waits no longer."""

    TIMEOUT = "its time is up"
    GONE = "its client has gone"
    DRAINING = "the node drains"


class Watcher(Protocol):
    """What a touched topic wakes. `wake` is called while an entry is applied, and at times for nothing: it must be
    quick, and neither read the machine nor register anything."""

    def wake(self) -> None: ...


class WatchRegistry:
    """All polls of one node. of_key_max: how many requests of one key may wait, 0 for any number."""

    def __init__(self, replica: Replica, of_key_max: int = 0) -> None:
        self._replica = replica
        self._per_key_max = of_key_max
        self._per_key: dict[bytes, int] = {}
        # In the order in which they came to wait: who had the last thing that was scarce stands behind all others.
        self._watchers: dict[Topic, dict[Watcher, None]] = {}
        self._polls: set[Poll] = set()
        self._recent: deque[tuple[int, Sequence[Topic]]] = deque(maxlen=RECENT_ENTRIES)
        self._snapshot_index = 0  # below it nobody knows what was touched
        self._draining = False
        replica.subscribe(self._on_applied)
        replica.subscribe_jumps(self._on_snapshot)

    def __len__(self) -> int:
        """Polls in flight."""
        return len(self._polls)

    def poll(self, presence: ClientPresence, until: float) -> Poll:
        """A poll, to be used as a context manager, in the room of whoever waits. until: loop time in seconds."""
        return Poll(self, presence, until)

    @contextmanager
    def reserve(self, actor: bytes) -> Iterator[None]:
        """For a request that may come to wait, from before it waits for anything: so many that come at once count too.

        Raises RATE_LIMITED when the key has as many of them as it may.
        """
        there = self._per_key.get(actor, 0)
        if 0 < self._per_key_max <= there:
            text = f"waitMs: the key has its maximum of {self._per_key_max} requests that wait at this node"
            raise ApiError(RATE_LIMITED, text, retry_after_ms=1000)
        self._per_key[actor] = there + 1
        try:
            yield
        finally:
            left = self._per_key[actor] - 1
            if left:
                self._per_key[actor] = left
            else:
                del self._per_key[actor]

    def drain(self) -> None:
        """End all polls, and every later one at once."""
        self._draining = True
        for poll in list(self._polls):
            poll.end(EndReason.DRAINING)

    @property
    def draining(self) -> bool:
        return self._draining or self._replica.draining

    def touched_since(self, index: int, topics: Sequence[Topic]) -> bool:
        """Whether an entry above the index touched one of the topics, as far as that is remembered; else True."""
        if index < self._snapshot_index:
            return True
        recent = self._recent
        if not recent or recent[-1][0] <= index:
            return False
        if recent[0][0] > index + 1:
            return True
        wanted = set(topics)
        return any(at > index and not wanted.isdisjoint(touched) for at, touched in recent)

    def enter(self, poll: Poll) -> None:
        self._polls.add(poll)

    def leave(self, poll: Poll) -> None:
        self._polls.discard(poll)

    def register(self, sleeper: Watcher, topics: Sequence[Topic]) -> None:
        for topic in topics:
            self._watchers.setdefault(topic, {})[sleeper] = None

    def unregister(self, sleeper: Watcher, topics: Sequence[Topic]) -> None:
        for topic in topics:
            waiting = self._watchers.get(topic)
            if waiting is not None:
                waiting.pop(sleeper, None)
                if not waiting:
                    del self._watchers[topic]

    def _on_applied(self, index: int, applied: ApplyResult) -> None:
        touched = applied.touched
        self._recent.append((index, touched))
        if self._watchers:
            for topic in touched:
                for sleeper in self._watchers.get(topic, ()):
                    sleeper.wake()

    def _on_snapshot(self, index: int) -> None:
        """An image took the place of the node's state: whatever anybody waits for may have happened."""
        self._recent.clear()
        self._snapshot_index = index
        for waiting in self._watchers.values():
            for sleeper in waiting:
                sleeper.wake()


class Poll:
    """One poll. `over` says why it has ended, None while it has not."""

    __slots__ = ("_loop", "_presence", "_registry", "_timer", "_until", "_wakeup", "end_reason")

    def __init__(self, hub: WatchRegistry, presence: ClientPresence, until: float) -> None:
        self._registry = hub
        self._loop = asyncio.get_running_loop()
        self._presence = presence
        self._until = until
        self._timer: asyncio.TimerHandle | None = None
        self._wakeup: asyncio.Future[None] | None = None
        self.end_reason: EndReason | None = None

    def __enter__(self) -> Poll:
        self._registry.enter(self)
        self._timer = self._loop.call_at(self._until, self.end, EndReason.TIMEOUT)
        self._presence.on_gone(self._gone)
        if self._registry.draining:
            self.end(EndReason.DRAINING)
        return self

    def __exit__(self, *_: object) -> None:
        assert self._timer is not None
        self._timer.cancel()
        self._presence.off_gone(self._gone)
        self._registry.leave(self)

    async def wait_touched(self, topics: Sequence[Topic], since: int | None = None) -> bool:
        """Wait until an entry touches one of the topics. False when the poll is over instead.

        since: an index of an entry; what later ones touched counts already.
        """
        if self.end_reason is not None:
            return False
        if since is not None and self._registry.touched_since(since, topics):
            return True
        self._wakeup = self._loop.create_future()
        self._registry.register(self, topics)
        try:
            await self._wakeup
        finally:
            self._registry.unregister(self, topics)
            self._wakeup = None
        return self.end_reason is None

    def wake(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    def end(self, why: EndReason) -> None:
        if self.end_reason is None:
            self.end_reason = why
        self.wake()

    def _gone(self) -> None:
        self.end(EndReason.GONE)
