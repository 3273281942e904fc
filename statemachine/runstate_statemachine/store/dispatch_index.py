"""Shelves: which record is to be handed out next, of many lines of which some have to stand still.

Records stand in lines, each in its order, and only the first of a line may be handed out. A line stands on a shelf with
all lines that want the same things, and the shelves of one place are in order of their first lines. So whoever looks
for the first record that can be handed out at a place looks at one line a shelf, however many records stand behind it
and however many lines stand beside it: what cannot be had for one line of a shelf cannot be had for any.

A line is at several places at once (a run, and each run above it). Derived from records alone like every index.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Any, Generic, TypeAlias, TypeVar

from sortedcontainers import SortedList

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.index_updates import States, TableObserver

R = TypeVar("R", bound=Record)
Place: TypeAlias = Hashable
Requirements: TypeAlias = Hashable
Placement: TypeAlias = tuple[tuple[Place, ...], Requirements]  # at which places, on the shelf of those that want what
Member: TypeAlias = tuple[Any, Any, Placement | None]  # of a line: order, key, spot


@dataclass(frozen=True, eq=False)
class Dispatch(Generic[R]):
    """line: in which line a record stands; None leaves it out. order: ends in something unique within the line.

    spot: where a line stands of which the record is the first; None while that one may not be handed out, which keeps
    its whole line back. Records of one line that have a spot have the same places.

    kind: where it is counted what different things are wanted, which bounds the shelves there: of all records that may
    have a spot one day. None for one that cannot. states, fixed: as of `indexes.Unique`.
    """

    lane: Callable[[R], Hashable | None]
    order: Callable[[R], Any]
    placement: Callable[[R], Placement | None]
    kind: Callable[[R], Placement | None] = lambda _: None
    states: States = ()
    fixed: bool = False


class DispatchIndex(TableObserver):
    def __init__(self, declared: Dispatch[Any]) -> None:
        self._declared = declared
        self._lanes: dict[Hashable, Any] = {}  # line to its members in order: (order, key, spot)
        self._buckets: dict[
            tuple[Place, Requirements], Any
        ] = {}  # to the first ones of its lines in order: (order, key)
        self._bucket_order: dict[
            Place, list[tuple[Any, Requirements]]
        ] = {}  # place to its shelves in order: (order of the first one, wants)
        self._counts: dict[tuple[Place, Requirements], int] = {}  # records that have a spot
        self._kinds: dict[Place, dict[Requirements, int]] = {}  # place to what is wanted there, by how many

    def on_insert(self, key: Any, old: Any, new: Any) -> None:
        kind, place = self._declared.kind(new), self._place(key, new)
        self._count_kind(kind, 1)
        if place is not None:
            self._add(*place)

    def on_delete(self, key: Any, old: Any, new: Any) -> None:
        kind, place = self._declared.kind(old), self._place(key, old)
        self._count_kind(kind, -1)
        if place is not None:
            self._remove(*place)

    def on_update(self, key: Any, old: Any, new: Any) -> None:
        old_kind, new_kind = self._declared.kind(old), self._declared.kind(new)
        before, after = self._place(key, old), self._place(key, new)
        if old_kind != new_kind:
            self._count_kind(new_kind, 1)
            self._count_kind(old_kind, -1)
        if before == after:
            return
        if before is not None:
            self._remove(*before)
        if after is not None:
            self._add(*after)

    def _place(self, key: Any, record: Any) -> tuple[Hashable, Member] | None:
        """The line of a record, and what stands there for it; None if it stands in none."""
        declared = self._declared
        line = declared.lane(record)
        return None if line is None else (line, (declared.order(record), key, declared.placement(record)))

    # ------------------------------------------------------------------ looking

    def buckets(self, place: Place) -> Iterator[tuple[Any, Requirements]]:
        """The shelves of a place in order: the order of the first record, and what those on it want."""
        return iter(self._bucket_order.get(place, ()))

    def heads(self, place: Place, wants: Requirements) -> Iterator[tuple[Any, Any]]:
        """The first ones of the lines of a shelf in order: order and key."""
        firsts: Iterator[tuple[Any, Any]] = iter(self._buckets.get((place, wants), ()))
        return firsts

    def lane_count(self, place: Place, wants: Requirements) -> int:
        """How many lines stand on a shelf."""
        return len(self._buckets.get((place, wants), ()))

    def count(self, place: Place, wants: Requirements) -> int:
        """How many records there are that would stand on that shelf if they were the first of their lines."""
        return self._counts.get((place, wants), 0)

    def before(self, line: Hashable, order: Any) -> int:
        """How many records of a line stand before that order."""
        members = self._lanes.get(line)
        return 0 if members is None else members.bisect_left((order,))

    def kinds(self, place: Place) -> int:
        """How many different things are wanted at a place of `Shelved.kind`."""
        return len(self._kinds.get(place, ()))

    # ------------------------------------------------------------------ changing

    def _add(self, line: Hashable, member: Member) -> None:
        members = self._lanes.get(line)
        if members is None:
            self._lanes[line] = SortedList((member,))
            self._add_head(member)
        else:
            first = members[0]
            members.add(member)
            if member < first:
                self._replace_head(first, member)
        self._count_placement(member[2], 1)

    def _remove(self, line: Hashable, member: Member) -> None:
        members = self._lanes[line]
        if members[0] != member:
            members.remove(member)
        elif len(members) > 1:
            del members[0]
            self._replace_head(member, members[0])
        else:
            del self._lanes[line]
            self._remove_head(member)
        self._count_placement(member[2], -1)

    def _add_head(self, first: Member) -> None:
        order, key, spot = first
        if spot is None:
            return
        places, wants = spot
        for place in places:
            shelf = self._buckets.get((place, wants))
            if shelf is None:
                self._buckets[place, wants] = SortedList(((order, key),))
                self._reorder_bucket(place, wants, None, order)
            else:
                before = shelf[0][0]
                shelf.add((order, key))
                self._reorder_bucket(place, wants, before, shelf[0][0])

    def _remove_head(self, first: Member) -> None:
        order, key, spot = first
        if spot is None:
            return
        places, wants = spot
        for place in places:
            shelf = self._buckets[place, wants]
            before = shelf[0][0]
            shelf.remove((order, key))
            self._reorder_bucket(place, wants, before, shelf[0][0] if shelf else None)
            if not shelf:
                del self._buckets[place, wants]

    def _replace_head(self, last: Member, first: Member) -> None:
        """One is the first of a line now that another was; mostly it wants the same."""
        if last[2] != first[2]:
            self._remove_head(last)
            self._add_head(first)
        elif first[2] is not None:
            places, wants = first[2]
            for place in places:
                shelf = self._buckets[place, wants]
                before = shelf[0][0]
                shelf.remove(last[:2])
                shelf.add(first[:2])
                self._reorder_bucket(place, wants, before, shelf[0][0])

    def _reorder_bucket(self, place: Place, wants: Requirements, before: Any, after: Any) -> None:
        """Move a shelf to where its first one is now; before, after: None where it had, or has, none."""
        if before == after:
            return
        rack = self._bucket_order.get(place)
        if rack is None:
            self._bucket_order[place] = [(after, wants)]
            return
        if len(rack) == 1 and before is not None and after is not None:
            rack[0] = after, wants
            return
        if before is not None:
            at = bisect_left(rack, before, key=_by_order)
            while rack[at][1] != wants:
                at += 1
            del rack[at]
        if after is not None:
            insort(rack, (after, wants), key=_by_order)
        elif not rack:
            del self._bucket_order[place]

    def _count_kind(self, kind: Placement | None, amount: int) -> None:
        if kind is None:
            return
        places, wants = kind
        for place in places:
            kinds = self._kinds.setdefault(place, {})
            total = kinds.get(wants, 0) + amount
            if total:
                kinds[wants] = total
            else:
                del kinds[wants]
                if not kinds:
                    del self._kinds[place]

    def _count_placement(self, spot: Placement | None, amount: int) -> None:
        if spot is None:
            return
        places, wants = spot
        for place in places:
            total = self._counts.get((place, wants), 0) + amount
            if total:
                self._counts[place, wants] = total
            else:
                del self._counts[place, wants]


def _by_order(shelf: tuple[Any, Requirements]) -> Any:
    return shelf[0]
