"""Things with a time at which to look at each, the earliest first."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Hashable, Iterator
from typing import Generic, TypeVar

T = TypeVar("T", bound=Hashable)

STALE_ENTRIES_SLACK = 64  # entries that may be left over before they are cleared away


class DeadlineHeap(Generic[T]):
    """One time for each. Takes no more room than what is on it, however much was taken off long before its time."""

    def __init__(self) -> None:
        self._times: dict[T, float] = {}
        self._entries: list[tuple[float, int, T]] = []  # one counts while its time is the one of `_times`
        self._numbers = itertools.count()

    def __len__(self) -> int:
        return len(self._times)

    def __iter__(self) -> Iterator[T]:
        return iter(list(self._times))

    def __contains__(self, thing: T) -> bool:
        return thing in self._times

    def put(self, thing: T, at: float) -> None:
        """Look at it then, and not when it was to be looked at before."""
        if self._times.get(thing) != at:
            self._times[thing] = at
            heapq.heappush(self._entries, (at, next(self._numbers), thing))
            self._compact()

    def discard(self, thing: T) -> None:
        """If it is on it."""
        if self._times.pop(thing, None) is not None:
            self._compact()

    def first(self) -> tuple[float, T] | None:
        """Its time, and what to look at then."""
        while self._entries:
            at, _, thing = self._entries[0]
            if self._times.get(thing) == at:
                return at, thing
            heapq.heappop(self._entries)
        return None

    def _compact(self) -> None:
        if len(self._entries) > 2 * len(self._times) + STALE_ENTRIES_SLACK:
            self._entries = [entry for entry in self._entries if self._times.get(entry[2]) == entry[0]]
            heapq.heapify(self._entries)
