"""A sorted list optimized for appending at the end and removing from either end.

These operations take amortized O(1). Other inserts and removals shift either the values after the position or, near the
front, the few before it. A few long-lived values at the front therefore cost little. The class implements the part of
the SortedList interface that indexes use.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Any

FORWARD = 64  # the cost of shifting a value at the front, relative to one that `list` shifts at the back
SLACK = 512  # empty front slots are freed when they exceed both this number and the number of values


class SortedDeque:
    """A sorted list of distinct values. The first `_start` slots of `_values` are empty."""

    __slots__ = ("_start", "_values")

    def __init__(self, values: Iterable[Any] = ()) -> None:
        """Take values that are already sorted and distinct."""
        self._values: list[Any] = list(values)
        self._start = 0

    def __len__(self) -> int:
        return len(self._values) - self._start

    def __iter__(self) -> Iterator[Any]:
        return self.islice(0)

    def __getitem__(self, position: int) -> Any:
        """Return the value at a non-negative position."""
        return self._values[self._start + position]

    def islice(self, start: int) -> Iterator[Any]:
        """Iterate from position `start`. Unlike `itertools.islice`, this seeks in O(1)."""
        values = self._values
        return map(values.__getitem__, range(self._start + start, len(values)))

    def bisect_left(self, value: Any) -> int:
        """Return the position of the first value that is not less than `value`."""
        return bisect_left(self._values, value, lo=self._start) - self._start

    def add(self, value: Any) -> bool:
        """Insert a value. Return False if it was already present."""
        values, start = self._values, self._start
        if len(values) == start or values[-1] < value:
            values.append(value)
            return True
        position = bisect_left(values, value, lo=start)
        if values[position] == value:
            return False
        if start and FORWARD * (position - start) < len(values) - position:
            values[start - 1 : position] = [*values[start:position], value]
            self._start = start - 1
        else:
            values.insert(position, value)
        return True

    def remove(self, value: Any) -> None:
        """Remove a value. Raises ValueError if it is absent."""
        values, start = self._values, self._start
        if len(values) == start:
            raise ValueError(value)
        if values[start] == value:
            values[start] = None
        elif values[-1] == value:
            values.pop()
            return
        else:
            position = bisect_left(values, value, lo=start)
            if position == len(values) or values[position] != value:
                raise ValueError(value)
            if FORWARD * (position - start) >= len(values) - position:
                del values[position]
                return
            values[start : position + 1] = [None, *values[start:position]]
        self._start = start + 1
        if self._start == len(values) or self._start > max(SLACK, len(self)):
            del values[: self._start]
            self._start = 0
