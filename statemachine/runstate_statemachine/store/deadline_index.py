"""The scheduled actions (due items) of one clock, totally ordered by (time, kind, key).

The index is derived from records alone, so a restarted replica has the same items as one that never stopped. Items with
the same time and kind share a slot, and cost about one pointer each. An emptied slot stays in the heap until it reaches
the top. It is then dropped without counting against a sweep's limit, so every replica sweeps the same items regardless
of its history.

Leases are usually renewed long before they expire. For such kinds, a postponed item keeps its old slot and is
re-indexed only when that slot reaches the top.
"""

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Any, TypeAlias

from runstate_statemachine.store.index_updates import Column, TableObserver, is_uniform
from runstate_statemachine.store.sorted_set import SortedSet

Key: TypeAlias = Any  # a record key: a str or a tuple of str and int, with one shape per kind
Item: TypeAlias = tuple[int, str, Key]
Slot: TypeAlias = tuple[int, str]  # time and kind


class DeadlineIndex:
    """Due items in order. Updates take amortized O(log n)."""

    def __init__(self) -> None:
        self._slots: dict[Slot, Key | SortedSet] = {}  # one key, or a set of several
        self._heap: list[Slot] = []
        self._items = 0
        self._when: dict[str, Callable[[Key], int | None]] = {}
        self._indexed_ms: dict[str, dict[Key, int]] = {}  # for lazy kinds, the time under which each key is indexed

    def postpone_lazily(self, kind: str, when: Callable[[Key], int | None]) -> None:
        """Defer the re-indexing of postponed items of this kind. `when` returns an item's current deadline."""
        self._when[kind], self._indexed_ms[kind] = when, {}

    def __len__(self) -> int:
        return self._items

    def move(self, kind: str, key: Key, before_ms: int | None, after_ms: int | None) -> None:
        """Change an item's deadline. None means that it has no deadline.

        Removing an absent item and adding a present one have no effect.
        """
        noted = self._indexed_ms.get(kind)
        if noted is not None:
            before_ms = noted.get(key)
            if after_ms is None:
                noted.pop(key, None)
            elif before_ms is not None and before_ms <= after_ms:
                return
            else:
                noted[key] = after_ms
        if before_ms is not None:
            self._remove((before_ms, kind), key)
        if after_ms is not None:
            self._add((after_ms, kind), key)

    def load(self, kind: str, keys: Column, deadlines: Column) -> None:
        """Add new items, except those whose deadline is None."""
        noted = self._indexed_ms.get(kind)
        shared = self._slots.get((deadlines[0], kind))
        if noted is None and type(shared) is SortedSet and is_uniform(deadlines):
            self._items += shared.add_all(sorted(keys))
            return
        for key, at_ms in zip(keys, deadlines, strict=True):
            if at_ms is not None:
                if noted is not None:
                    noted[key] = at_ms
                self._add((at_ms, kind), key)

    def not_before_ms(self) -> int | None:
        """Return a lower bound on the earliest deadline, or None if there is none."""
        return self._heap[0][0] if self._heap else None

    def first(self, until_ms: int | None = None) -> Item | None:
        """Return the earliest item without removing it, or None if no item is due by `until_ms`."""
        heap = self._heap
        while heap:
            slot = heap[0]
            at_ms, kind = slot
            if until_ms is not None and at_ms > until_ms:
                return None
            keys = self._slots.get(slot)
            if keys is None:
                heappop(heap)
                continue
            key = keys.first() if type(keys) is SortedSet else keys
            when = self._when.get(kind)
            due_ms = at_ms if when is None else when(key)
            if due_ms == at_ms:
                return at_ms, kind, key
            assert due_ms is not None
            assert due_ms > at_ms
            self._indexed_ms[kind][key] = due_ms
            self._remove(slot, key)
            self._add((due_ms, kind), key)
            heap = self._heap  # `_add` may have rebuilt it
        return None

    def first_ms(self) -> int | None:
        """Return the earliest deadline. This may re-index all postponed items."""
        first = self.first()
        return None if first is None else first[0]

    def _add(self, slot: Slot, key: Key) -> None:
        keys = self._slots.get(slot)
        if keys is None:
            self._slots[slot] = key
            heappush(self._heap, slot)
            if len(self._heap) > 2 * len(self._slots) + 64:
                self._heap = list(self._slots)
                heapify(self._heap)
        elif type(keys) is SortedSet:
            if not keys.add(key):
                return
        elif keys == key:
            return
        else:
            self._slots[slot] = SortedSet(sorted((keys, key)))
        self._items += 1

    def _remove(self, slot: Slot, key: Key) -> None:
        keys = self._slots.get(slot)
        if type(keys) is SortedSet:
            try:
                keys.remove(key)
            except ValueError:
                return
            if not keys.size:
                del self._slots[slot]
        elif keys == key:
            del self._slots[slot]
        else:
            return
        self._items -= 1


class DeadlineObserver(TableObserver):
    """Keeps the due items of one kind in sync with a table. `at` returns a record's deadline."""

    def __init__(self, kind: str, at: Callable[[Any], int | None], items: DeadlineIndex) -> None:
        self._kind, self._at, self._items = kind, at, items
        self.columns = (at,)

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        if (at_ms := self._at(new)) is not None:
            self._items.move(self._kind, key, None, at_ms)

    def load_columns(self, keys: Column, *columns: Column) -> None:
        self._items.load(self._kind, keys, *columns)

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        self._items.move(self._kind, key, self._at(old), None)

    def on_update(self, key: Any, old: Any, new: Any) -> None:
        before_ms, after_ms = self._at(old), self._at(new)
        if before_ms != after_ms:
            self._items.move(self._kind, key, before_ms, after_ms)
