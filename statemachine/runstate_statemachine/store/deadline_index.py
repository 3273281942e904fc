"""Due items of one clock, in one total order: (time, kind, key).

Derived from records alone: a restarted replica has exactly the items of one that never stopped. Items of one kind and
time stand in one slot, so that what ends together costs little more than a pointer each. A slot that is left stays in
the heap until it comes up, and is dropped then without being counted: a bounded sweep takes the same items on every
replica, whatever their history.

Leases are renewed long before they end, and keys change hands. An item of such a kind stays where it stood while it is
only put off, and goes to its time when it comes up.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Any, TypeAlias

from runstate_statemachine.store.index_updates import KeyedRecords, TableObserver
from runstate_statemachine.store.sorted_deque import SortedDeque

Key: TypeAlias = Any  # the key of a record: a str, or a tuple of str and int; of one shape within a kind
Item: TypeAlias = tuple[int, str, Key]
Slot: TypeAlias = tuple[int, str]  # time and kind


class DeadlineIndex:
    """Ordered due items; moved in O(log n) amortized."""

    def __init__(self) -> None:
        self._slots: dict[Slot, Key | SortedDeque] = {}  # the key, or the keys if they are several
        self._heap: list[Slot] = []
        self._items = 0
        self._when: dict[str, Callable[[Key], int | None]] = {}
        self._indexed_ms: dict[str, dict[Key, int]] = {}  # where the items stand of the kinds that are put off

    def postpone_lazily(self, kind: str, when: Callable[[Key], int | None]) -> None:
        """Items of this kind are mostly made later before they come up. when: the time of one that is there."""
        self._when[kind], self._indexed_ms[kind] = when, {}

    def __len__(self) -> int:
        return self._items

    def move(self, kind: str, key: Key, before_ms: int | None, after_ms: int | None) -> None:
        """Make what was due at one time due at another; None for not at all.

        What is not there need not be removed, and what is there already is there once.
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

    def load(self, kind: str, at_ms: int, keys: list[Key]) -> None:
        """These, of which none is there yet, are due at that time."""
        if kind in self._indexed_ms:
            self._indexed_ms[kind].update(dict.fromkeys(keys, at_ms))
        for key in keys:
            self._add((at_ms, kind), key)

    def not_before_ms(self) -> int | None:
        """Nothing is due before; None when there is nothing. What was put off may make it too early, never too late."""
        return self._heap[0][0] if self._heap else None

    def first(self, until_ms: int | None = None) -> Item | None:
        """The earliest item, left in place; None if it is due later than until_ms."""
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
            key = keys[0] if type(keys) is SortedDeque else keys
            when = self._when.get(kind)
            due_ms = at_ms if when is None else when(key)
            if due_ms == at_ms:
                return at_ms, kind, key
            assert due_ms is not None
            assert due_ms > at_ms
            self._indexed_ms[kind][key] = due_ms
            self._remove(slot, key)
            self._add((due_ms, kind), key)
            heap = self._heap  # it may have been made anew
        return None

    def first_ms(self) -> int | None:
        """When the earliest item is due. It may have to go through all that were put off."""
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
        elif type(keys) is SortedDeque:
            if not keys.add(key):
                return
        elif keys == key:
            return
        else:
            self._slots[slot] = several = SortedDeque()
            several.add(keys)
            several.add(key)
        self._items += 1

    def _remove(self, slot: Slot, key: Key) -> None:
        keys = self._slots.get(slot)
        if type(keys) is SortedDeque:
            try:
                keys.remove(key)
            except ValueError:
                return
            if not len(keys):
                del self._slots[slot]
        elif keys == key:
            del self._slots[slot]
        else:
            return
        self._items -= 1


class DeadlineObserver(TableObserver):
    """Keeps the due items of one kind in step with the records of a table. at: when one of them is due."""

    def __init__(self, kind: str, at: Callable[[Any], int | None], items: DeadlineIndex) -> None:
        self._kind, self._at, self._items = kind, at, items

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        self._items.move(self._kind, key, None, self._at(new))

    def load(self, found: KeyedRecords) -> None:
        keys: dict[int | None, list[Key]] = defaultdict(list)
        for key, record in found:
            keys[self._at(record)].append(key)
        keys.pop(None, None)
        for at_ms, some in keys.items():
            self._items.load(self._kind, at_ms, some)  # type: ignore[arg-type]

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        self._items.move(self._kind, key, self._at(old), None)

    def on_update(self, key: Any, old: Any, new: Any) -> None:
        before_ms, after_ms = self._at(old), self._at(new)
        if before_ms != after_ms:
            self._items.move(self._kind, key, before_ms, after_ms)
