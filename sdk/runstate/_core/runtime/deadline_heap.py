"""A priority queue of items ordered by deadline."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Hashable, Iterator

STALE_ENTRIES_SLACK = 64  # stale entries tolerated before compaction


class DeadlineHeap[T: Hashable]:
    """A min-heap with one deadline per item.

    Removed and rescheduled items leave stale entries. Compaction keeps memory proportional to the number of live items.
    """

    def __init__(self) -> None:
        self._times: dict[T, float] = {}
        self._entries: list[tuple[float, int, T]] = []  # an entry is stale unless its time matches `_times`
        self._numbers = itertools.count()

    def __len__(self) -> int:
        return len(self._times)

    def __iter__(self) -> Iterator[T]:
        return iter(list(self._times))

    def __contains__(self, item: T) -> bool:
        return item in self._times

    def put(self, item: T, at: float) -> None:
        """Add an item, or replace its deadline."""
        if self._times.get(item) != at:
            self._times[item] = at
            heapq.heappush(self._entries, (at, next(self._numbers), item))
            self._compact()

    def discard(self, item: T) -> None:
        """Remove an item if it is present."""
        if self._times.pop(item, None) is not None:
            self._compact()

    def first(self) -> tuple[float, T] | None:
        """Return the earliest deadline and its item, or None if the heap is empty."""
        while self._entries:
            at, _, item = self._entries[0]
            if self._times.get(item) == at:
                return at, item
            heapq.heappop(self._entries)
        return None

    def _compact(self) -> None:
        if len(self._entries) > 2 * len(self._times) + STALE_ENTRIES_SLACK:
            self._entries = [entry for entry in self._entries if self._times.get(entry[2]) == entry[0]]
            heapq.heapify(self._entries)
