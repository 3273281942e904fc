"""Give equal strings one object while a store is loaded.

In a running node, records and indexes copy references to IDs and states from each other. Decoding creates an object
for every occurrence instead, so a loaded store would be larger than the one that was written.
"""

from collections import defaultdict
from collections.abc import Sequence
from functools import cache
from itertools import chain, islice
from types import NoneType
from typing import Any

from msgspec.structs import astuple

from runstate_statemachine.schema.types import Record

# Related records are stored close together, so the recent strings are enough. All of them would raise the peak.
REMEMBERED_MAX = 1 << 16

_TEXT = frozenset({str, NoneType})


@cache
def _can_hold_strings(kind: type) -> bool:
    return kind in (str, tuple) or issubclass(kind, Record)


class SharedStrings:
    """The recent strings of one load."""

    def __init__(self) -> None:
        self._known: dict[str | None, str | None] = {}

    def share(self, values: Sequence[Any]) -> Sequence[Any]:
        """Return equal values whose strings are shared, also within tuples and records.

        Tuples and records are transposed, so that the loops over the values run in C.
        """
        kinds = set(map(type, values))
        if kinds <= _TEXT:
            if len(self._known) >= REMEMBERED_MAX:
                self._known.clear()
            return list(map(self._known.setdefault, values, values, strict=False))
        if not any(map(_can_hold_strings, kinds)):
            return values
        if len(kinds) > 1:
            return self._share_by_type(values)
        (kind,) = kinds
        if kind is not tuple:
            return list(map(kind, *self._share_fields(list(map(astuple, values))), strict=False))
        lengths = list(map(len, values))
        if 0 < min(lengths) == max(lengths) <= len(values):
            return list(zip(*self._share_fields(values), strict=True))
        items = iter(self.share(list(chain.from_iterable(values))))
        return [tuple(islice(items, length)) for length in lengths]

    def _share_fields(self, rows: Sequence[tuple[Any, ...]]) -> list[Sequence[Any]]:
        return [self.share(column) for column in zip(*rows, strict=True)]

    def _share_by_type(self, values: Sequence[Any]) -> list[Any]:
        by_type: dict[type, list[Any]] = defaultdict(list)
        for value in values:
            by_type[type(value)].append(value)
        shared = {kind: iter(self.share(some)) for kind, some in by_type.items()}
        return [next(shared[type(value)]) for value in values]
