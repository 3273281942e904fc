"""Find the next record to deliver when many records are blocked on resources.

- A *lane* is an ordered sequence of records. Only its head can be delivered.
- A *bucket* holds the lanes whose heads have the same requirements. If one is blocked, all are.
- A *place* is where a worker looks for work. Its buckets are ordered by their first heads. A lane is listed at several
  places: its run and each ancestor.

A search therefore examines one lane per bucket, however many records and lanes there are. Like every index, this one is
derived from records alone.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Any, Generic, TypeAlias, TypeVar

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.index_updates import States, TableObserver
from runstate_statemachine.store.sorted_set import SortedSet

R = TypeVar("R", bound=Record)
Place: TypeAlias = Hashable
Requirements: TypeAlias = Hashable
Placement: TypeAlias = tuple[tuple[Place, ...], Requirements]  # the places, and the bucket at each of them
Member: TypeAlias = tuple[Any, Any, Placement | None]  # a record in a lane: order, key, placement


@dataclass(frozen=True, eq=False)
class Dispatch(Generic[R]):
    """Declares a dispatch index.

    Attributes:
        lane: Returns a record's lane, or None to exclude the record.
        order: Returns a record's sort key, which must be unique within the lane.
        placement: Returns where to list a lane that has this record as its head. None means that the record cannot be
            delivered now, which blocks its lane. All placements within a lane must have the same places.
        kind: Returns where to count the record's requirements, or None if it can never have a placement. The number of
            distinct requirements at a place bounds the number of its buckets.
        states: See `indexes.Unique`.
        fixed: See `indexes.Unique`.
    """

    lane: Callable[[R], Hashable | None]
    order: Callable[[R], Any]
    placement: Callable[[R], Placement | None]
    kind: Callable[[R], Placement | None] = lambda _: None
    states: States = ()
    fixed: bool = False


class DispatchIndex(TableObserver):
    """The lanes and buckets of one `Dispatch` declaration."""

    def __init__(self, declared: Dispatch[Any]) -> None:
        self._declared = declared
        self._lanes: dict[Hashable, SortedSet] = {}  # lane to its sorted (order, key, placement)
        self._buckets: dict[tuple[Place, Requirements], SortedSet] = {}  # bucket to its heads: (order, key)
        # Place to its sorted buckets: (order of the first head, requirements).
        self._bucket_order: dict[Place, list[tuple[Any, Requirements]]] = {}
        self._counts: dict[tuple[Place, Requirements], int] = {}  # records that have a placement
        self._kinds: dict[Place, dict[Requirements, int]] = {}  # record counts per place and requirements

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
        """Return a record's lane and its item in that lane, or None if it is in no lane."""
        declared = self._declared
        lane = declared.lane(record)
        return None if lane is None else (lane, (declared.order(record), key, declared.placement(record)))

    # ------------------------------------------------------------------ reads

    def buckets(self, place: Place) -> Iterator[tuple[Any, Requirements]]:
        """Iterate over a place's buckets in order, as (order of the first head, requirements)."""
        return iter(self._bucket_order.get(place, ()))

    def heads(self, place: Place, requirements: Requirements) -> Iterator[tuple[Any, Any]]:
        """Iterate over the lane heads of a bucket in order, as (order, key)."""
        heads: Iterator[tuple[Any, Any]] = iter(self._buckets.get((place, requirements), ()))
        return heads

    def lane_count(self, place: Place, requirements: Requirements) -> int:
        """Return the number of lanes in a bucket."""
        return len(self._buckets.get((place, requirements), ()))

    def count(self, place: Place, requirements: Requirements) -> int:
        """Return the number of records with this placement, whether or not they head their lanes."""
        return self._counts.get((place, requirements), 0)

    def before(self, lane: Hashable, order: Any) -> int:
        """Return the number of records in a lane that sort before `order`."""
        members = self._lanes.get(lane)
        return 0 if members is None else members.size - members.count_after((order,))

    def kinds(self, place: Place) -> int:
        """Return the number of distinct requirements at a place of `Dispatch.kind`."""
        return len(self._kinds.get(place, ()))

    # ------------------------------------------------------------------ updates

    def _add(self, lane: Hashable, member: Member) -> None:
        members = self._lanes.get(lane)
        if members is None:
            self._lanes[lane] = SortedSet((member,))
            self._add_head(member)
        else:
            first = members.first()
            members.add(member)
            if member < first:
                self._replace_head(first, member)
        self._count_placement(member[2], 1)

    def _remove(self, lane: Hashable, member: Member) -> None:
        members = self._lanes[lane]
        members.remove(member)
        if not members.size:
            del self._lanes[lane]
            self._remove_head(member)
        elif member < (first := members.first()):
            self._replace_head(member, first)
        self._count_placement(member[2], -1)

    def _add_head(self, first: Member) -> None:
        order, key, placement = first
        if placement is None:
            return
        places, requirements = placement
        for place in places:
            bucket = self._buckets.get((place, requirements))
            if bucket is None:
                self._buckets[place, requirements] = SortedSet(((order, key),))
                self._reorder_bucket(place, requirements, None, order)
            else:
                before = bucket.first()[0]
                bucket.add((order, key))
                self._reorder_bucket(place, requirements, before, bucket.first()[0])

    def _remove_head(self, first: Member) -> None:
        order, key, placement = first
        if placement is None:
            return
        places, requirements = placement
        for place in places:
            bucket = self._buckets[place, requirements]
            before = bucket.first()[0]
            bucket.remove((order, key))
            self._reorder_bucket(place, requirements, before, bucket.first()[0] if bucket.size else None)
            if not bucket.size:
                del self._buckets[place, requirements]

    def _replace_head(self, last: Member, first: Member) -> None:
        """Replace the head of a lane. The new head usually has the same placement."""
        if last[2] != first[2]:
            self._remove_head(last)
            self._add_head(first)
        elif first[2] is not None:
            places, requirements = first[2]
            old_head, new_head = last[:2], first[:2]
            for place in places:
                bucket = self._buckets[place, requirements]
                if bucket.size == 1:
                    bucket.replace_all(new_head)
                    self._reorder_bucket(place, requirements, last[0], first[0])
                else:
                    before = bucket.first()[0]
                    bucket.add(new_head)
                    bucket.remove(old_head)
                    self._reorder_bucket(place, requirements, before, bucket.first()[0])

    def _reorder_bucket(self, place: Place, requirements: Requirements, before: Any, after: Any) -> None:
        """Reposition a bucket whose first head changed. `before` or `after` is None for an empty bucket."""
        if before == after:
            return
        buckets = self._bucket_order.get(place)
        if buckets is None:
            self._bucket_order[place] = [(after, requirements)]
            return
        if len(buckets) == 1 and before is not None and after is not None:
            buckets[0] = after, requirements
            return
        if before is not None:
            at = bisect_left(buckets, before, key=_by_order)
            while buckets[at][1] != requirements:
                at += 1
            del buckets[at]
        if after is not None:
            insort(buckets, (after, requirements), key=_by_order)
        elif not buckets:
            del self._bucket_order[place]

    def _count_kind(self, kind: Placement | None, amount: int) -> None:
        if kind is None:
            return
        places, requirements = kind
        for place in places:
            kinds = self._kinds.setdefault(place, {})
            total = kinds.get(requirements, 0) + amount
            if total:
                kinds[requirements] = total
            else:
                del kinds[requirements]
                if not kinds:
                    del self._kinds[place]

    def _count_placement(self, placement: Placement | None, amount: int) -> None:
        if placement is None:
            return
        places, requirements = placement
        for place in places:
            total = self._counts.get((place, requirements), 0) + amount
            if total:
                self._counts[place, requirements] = total
            else:
                del self._counts[place, requirements]


def _by_order(bucket: tuple[Any, Requirements]) -> Any:
    return bucket[0]
