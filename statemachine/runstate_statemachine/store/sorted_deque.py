"""A sorted list for values that arrive in rising order and leave from either end, as a log's do.

Both of that costs the same however long the list is. Anything else is right as well, but moves all that is behind, or
the few that are before it: some that stay in front while the others come and go cost next to nothing. It has the part
of the interface of SortedList that an index needs.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Any

FORWARD = 64  # to move a value towards the front costs as much as this many that close up from behind
SLACK = 512  # places in front that are given back only when they are as many as the values


class SortedDeque:
    """Sorted values, each once. `_values` begins with `_gone` empty places."""

    __slots__ = ("_start", "_values")

    def __init__(self, values: Iterable[Any] = ()) -> None:
        """values: sorted, each once."""
        self._values: list[Any] = list(values)
        self._start = 0

    def __len__(self) -> int:
        return len(self._values) - self._start

    def __iter__(self) -> Iterator[Any]:
        return self.islice(0)

    def __getitem__(self, place: int) -> Any:
        """The value at a place counted from 0."""
        return self._values[self._start + place]

    def islice(self, start: int) -> Iterator[Any]:
        """The values from a place on. It goes there at once: `itertools.islice` would walk past all before."""
        values = self._values
        return map(values.__getitem__, range(self._start + start, len(values)))

    def bisect_left(self, value: Any) -> int:
        """The place of the first value that is not below the given one."""
        return bisect_left(self._values, value, lo=self._start) - self._start

    def add(self, value: Any) -> bool:
        """Whether it was not there yet."""
        values, gone = self._values, self._start
        if len(values) == gone or values[-1] < value:
            values.append(value)
            return True
        place = bisect_left(values, value, lo=gone)
        if values[place] == value:
            return False
        if gone and FORWARD * (place - gone) < len(values) - place:
            values[gone - 1 : place] = [*values[gone:place], value]
            self._start = gone - 1
        else:
            values.insert(place, value)
        return True

    def remove(self, value: Any) -> None:
        """Raises ValueError for a value that is not there."""
        values, gone = self._values, self._start
        if len(values) == gone:
            raise ValueError(value)
        if values[gone] == value:
            values[gone] = None
        elif values[-1] == value:
            values.pop()
            return
        else:
            place = bisect_left(values, value, lo=gone)
            if place == len(values) or values[place] != value:
                raise ValueError(value)
            if FORWARD * (place - gone) >= len(values) - place:
                del values[place]
                return
            values[gone : place + 1] = [None, *values[gone:place]]
        self._start = gone + 1
        if self._start == len(values) or self._start > max(SLACK, len(self)):
            del values[: self._start]
            self._start = 0
