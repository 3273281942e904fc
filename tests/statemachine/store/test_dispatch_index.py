"""The dispatch index matches a model that sorts all records for each lookup."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.dispatch_index import Dispatch, DispatchIndex, Placement
from tests.tiers import seeds

PLACES = ("mine", "below", "root")


class Thing(Record, frozen=True):
    """An indexed record.

    Attributes:
        line: Its lane, or "" for none.
        out: Whether it is currently undeliverable.
        high: The number of places at which its lane is indexed.
    """

    key: str
    line: str
    order: int
    wants: str
    out: bool
    high: int


def _spot(thing: Thing) -> Placement | None:
    return None if thing.out else (PLACES[: thing.high], thing.wants)


def _kind(thing: Thing) -> Placement | None:
    return (PLACES[-1:], thing.wants) if thing.line else None


DECLARED: Dispatch[Thing] = Dispatch(
    lane=lambda t: t.line or None, order=lambda t: (t.order, t.key), placement=_spot, kind=_kind
)


class Model:
    """All records, and the query results computed directly from them."""

    def __init__(self) -> None:
        self.things: dict[str, Thing] = {}

    def firsts(self) -> list[Thing]:
        """Return the deliverable head of each lane, in order."""
        lines: dict[str, list[Thing]] = {}
        for thing in self.things.values():
            if thing.line:
                lines.setdefault(thing.line, []).append(thing)
        firsts = [min(line, key=DECLARED.order) for line in lines.values()]
        return sorted((first for first in firsts if not first.out), key=DECLARED.order)

    def shelves(self, place: str) -> dict[str, list[Thing]]:
        """Return the lane heads at a place, grouped by requirements and ordered by each group's first head."""
        found: dict[str, list[Thing]] = {}
        for first in self.firsts():
            if place in PLACES[: first.high]:
                found.setdefault(first.wants, []).append(first)
        return found

    def count(self, place: str, wants: str) -> int:
        counted = [t for t in self.things.values() if t.line and not t.out and place in PLACES[: t.high]]
        return sum(thing.wants == wants for thing in counted)


def _answers(index: DispatchIndex, place: str) -> list[Any]:
    """Return each bucket at a place from the index: its order, requirements, heads and counts."""
    return [
        (order, wants, list(index.heads(place, wants)), index.lane_count(place, wants), index.count(place, wants))
        for order, wants in index.buckets(place)
    ]


def _expected(model: Model, place: str) -> list[Any]:
    return [
        (
            DECLARED.order(firsts[0]),
            wants,
            [(DECLARED.order(first), first.key) for first in firsts],
            len(firsts),
            model.count(place, wants),
        )
        for wants, firsts in model.shelves(place).items()
    ]


def _changed(random: Random, key: str, strict: bool) -> Thing | None:
    """Return a new record for the key. With `strict`, the records of a lane are all of one kind."""
    if not random.randrange(4):
        return None
    line = random.choice(["", "a", "b", "c", "d"])
    wants = f"w{random.randrange(3)}"
    if not strict:
        line = line and line + wants
    high = 1 + "abcd".find(line[:1]) % 3 if line else 1
    out = bool(line) and not random.randrange(3 if strict else 6)
    return Thing(key, line, random.randrange(5), wants, out, high)


def _follow(index: DispatchIndex, key: str, old: Thing | None, new: Thing | None) -> None:
    step = index.on_insert if old is None else index.on_delete if new is None else index.on_update
    if old is not None or new is not None:
        step(key, old, new)


@pytest.mark.parametrize("strict", [True, False])
@seeds(range(40), fast=4)
def test_matches_a_model_that_sorts_from_scratch(seed: int, strict: bool) -> None:
    random, model, index = Random(seed), Model(), DispatchIndex(DECLARED)
    for _ in range(400):
        key = f"k{random.randrange(24):02}"
        old, new = model.things.get(key), _changed(random, key, strict)
        _follow(index, key, old, new)
        if new is None:
            model.things.pop(key, None)
        else:
            model.things[key] = new
        for place in PLACES:
            assert _answers(index, place) == _expected(model, place), (seed, place)
        assert index.kinds(PLACES[-1]) == len({thing.wants for thing in model.things.values() if thing.line}), seed
        for line in {thing.line for thing in model.things.values() if thing.line}:
            before = [t for t in model.things.values() if t.line == line and t.order < 3]
            assert index.before(line, (3, "")) == len(before), seed


def test_index_is_empty_after_removing_every_record() -> None:
    random, things, index = Random(1), {}, DispatchIndex(DECLARED)
    for _ in range(500):
        key = f"k{random.randrange(24)}"
        new = _changed(random, key, strict=True)
        _follow(index, key, things.get(key), new)
        things[key] = new
    for key, thing in things.items():
        _follow(index, key, thing, None)
    left = (index._lanes, index._buckets, index._bucket_order, index._counts, index._kinds)
    assert left == ({}, {}, {}, {}, {})


def test_delivered_message_blocks_its_lane() -> None:
    index = DispatchIndex(DECLARED)
    first, second = Thing("1", "a", 1, "w", True, 1), Thing("2", "a", 2, "w", False, 1)
    _follow(index, "1", None, first)
    _follow(index, "2", None, second)
    assert list(index.buckets("mine")) == []
    _follow(index, "1", first, None)
    assert list(index.heads("mine", "w")) == [((2, "2"), "2")]


def test_exception_in_a_declared_function_changes_nothing() -> None:
    def spot(thing: Thing) -> Placement | None:
        if thing.wants == "broken":
            raise ValueError(thing)
        return _spot(thing)

    index = DispatchIndex(Dispatch(lane=DECLARED.lane, order=DECLARED.order, placement=spot, kind=_kind))
    thing = Thing("1", "a", 1, "w", False, 3)
    _follow(index, "1", None, thing)
    before = _answers(index, "root"), index.kinds("root")
    with pytest.raises(ValueError, match="broken"):
        _follow(index, "1", thing, Thing("1", "b", 1, "broken", False, 3))
    assert (_answers(index, "root"), index.kinds("root")) == before
