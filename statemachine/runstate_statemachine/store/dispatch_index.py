"""Find the next record to deliver when many records are blocked on resources.

- A *lane* is an ordered sequence of records. Only its head can be delivered.
- A *bucket* holds the lanes whose heads have the same requirements. If one is blocked, all are.
- A *place* is where a worker looks for work. Its buckets are ordered by their first heads. A lane is listed at several
  places: its run and each ancestor.
- A *section* is a set of a place's buckets that a search can skip together. A bucket is in the section of its first
  head, so one record can move a whole bucket out of the way.

A search therefore examines one lane per bucket, however many records and lanes there are. Like every index, this one is
derived from records alone.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import merge
from operator import itemgetter
from typing import Any, Generic, TypeAlias, TypeVar

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.index_updates import States, TableObserver
from runstate_statemachine.store.sorted_set import SortedSet

R = TypeVar("R", bound=Record)
Place: TypeAlias = Hashable
Requirements: TypeAlias = Hashable
Placement: TypeAlias = tuple[tuple[Place, ...], Requirements]  # the places, and the bucket at each of them
Section: TypeAlias = Any
Member: TypeAlias = tuple[Any, Any, Placement | None, Section]  # a record in a lane: order, key, placement, section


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
        section: Returns the section of a bucket that has this record as its first head.
        states: See `indexes.Unique`.
        fixed: See `indexes.Unique`.
    """

    lane: Callable[[R], Hashable | None]
    order: Callable[[R], Any]
    placement: Callable[[R], Placement | None]
    kind: Callable[[R], Placement | None] = lambda _: None
    section: Callable[[R], Section] = lambda _: None
    states: States = ()
    fixed: bool = False


class DispatchIndex(TableObserver):
    """The lanes and buckets of one `Dispatch` declaration."""

    def __init__(self, declared: Dispatch[Any]) -> None:
        self._declared = declared
        self._lanes: dict[Hashable, SortedSet] = {}  # lane to its sorted members
        self._buckets: dict[tuple[Place, Requirements], SortedSet] = {}  # bucket to the sorted heads of its lanes
        # Place and section to the sorted buckets: (order of the first head, requirements).
        self._bucket_order: dict[Place, dict[Section, list[tuple[Any, Requirements]]]] = {}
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
        if lane is None:
            return None
        return lane, (declared.order(record), key, declared.placement(record), declared.section(record))

    # ------------------------------------------------------------------ reads

    def buckets(self, place: Place) -> Iterator[tuple[Any, Requirements]]:
        """Iterate over a place's buckets in order, as (order of the first head, requirements)."""
        return merge(*self.sections(place).values(), key=_by_order)

    def sections(self, place: Place) -> Mapping[Section, Sequence[tuple[Any, Requirements]]]:
        """Return the `buckets` of each section at a place. The sections are in no defined order."""
        return self._bucket_order.get(place, {})

    def heads(self, place: Place, requirements: Requirements) -> Iterator[tuple[Any, Any]]:
        """Iterate over the lane heads of a bucket in order, as (order, key)."""
        return map(_order_and_key, self._buckets.get((place, requirements), ()))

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

    def _add_head(self, head: Member) -> None:
        if head[2] is None:
            return
        places, requirements = head[2]
        for place in places:
            bucket = self._buckets.get((place, requirements))
            if bucket is None:
                self._buckets[place, requirements] = SortedSet((head,))
                self._reorder_bucket(place, requirements, None, head)
            else:
                before = bucket.first()
                bucket.add(head)
                self._reorder_bucket(place, requirements, before, bucket.first())

    def _remove_head(self, head: Member) -> None:
        if head[2] is None:
            return
        places, requirements = head[2]
        for place in places:
            bucket = self._buckets[place, requirements]
            before = bucket.first()
            bucket.remove(head)
            self._reorder_bucket(place, requirements, before, bucket.first() if bucket.size else None)
            if not bucket.size:
                del self._buckets[place, requirements]

    def _replace_head(self, last: Member, first: Member) -> None:
        """Replace the head of a lane. The new head usually has the same placement."""
        if last[2] != first[2]:
            self._remove_head(last)
            self._add_head(first)
        elif first[2] is not None:
            places, requirements = first[2]
            for place in places:
                bucket = self._buckets[place, requirements]
                if bucket.size == 1:
                    bucket.replace_all(first)
                    self._reorder_bucket(place, requirements, last, first)
                else:
                    before = bucket.first()
                    bucket.add(first)
                    bucket.remove(last)
                    self._reorder_bucket(place, requirements, before, bucket.first())

    def _reorder_bucket(
        self, place: Place, requirements: Requirements, before: Member | None, after: Member | None
    ) -> None:
        """Reposition a bucket whose first head changed. `before` or `after` is None for an empty bucket."""
        if before is after:
            return
        sections = self._bucket_order.setdefault(place, {})
        if before is not None:
            buckets = sections[before[3]]
            if len(buckets) == 1:
                if after is not None and after[3] == before[3]:
                    buckets[0] = after[0], requirements
                    return
                del sections[before[3]]
            else:
                at = bisect_left(buckets, before[0], key=_by_order)
                while buckets[at][1] != requirements:
                    at += 1
                del buckets[at]
        if after is not None:
            insort(sections.setdefault(after[3], []), (after[0], requirements), key=_by_order)
        elif not sections:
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


_by_order = itemgetter(0)
_order_and_key = itemgetter(0, 1)
