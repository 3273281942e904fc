"""SortedDeque behaves like a sorted list under any sequence of inserts and removals."""

from __future__ import annotations

from collections.abc import Iterator
from typing import SupportsIndex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runstate_statemachine.store import sorted_deque
from runstate_statemachine.store.sorted_deque import FORWARD, SLACK, SortedDeque


def test_values_come_in_order_from_any_place() -> None:
    values = SortedDeque()
    for value in (3, 5, 4, 9):
        values.add(value)
    assert list(values) == [3, 4, 5, 9]
    assert list(values.islice(2)) == [5, 9]
    assert (values[0], values[3], len(values)) == (3, 9, 4)
    assert [values.bisect_left(value) for value in (1, 4, 6, 10)] == [0, 1, 3, 4]


def test_reading_from_a_place_on_does_not_walk_past_all_before() -> None:
    class Values(list[int]):
        def __iter__(self) -> Iterator[int]:
            raise AssertionError("iterated from the beginning")

    values = SortedDeque()
    values._values = Values(range(10))
    assert list(values.islice(8)) == [8, 9]


@pytest.mark.parametrize("gone", [(), (3,), (9,), (3, 4, 5, 9)])
def test_a_value_that_is_not_there_is_not_removed(gone: tuple[int, ...]) -> None:
    values = SortedDeque()
    for value in (3, 4, 5, 9):
        values.add(value)
    for value in gone:
        values.remove(value)
    for value in (1, 6, 10, *gone):
        with pytest.raises(ValueError, match=str(value)):
            values.remove(value)
    assert list(values) == [value for value in (3, 4, 5, 9) if value not in gone]


def test_places_in_front_are_given_back() -> None:
    values = SortedDeque()
    for value in range(20 * SLACK):
        values.add(value)
        if value >= SLACK:
            values.remove(value - SLACK)
        assert len(values._values) <= 2 * SLACK + 2
    assert list(values) == list(range(19 * SLACK, 20 * SLACK))


def test_one_that_stays_in_front_is_no_burden_to_all_behind_it() -> None:
    """Removing and restoring a later item moves the items before it, not those after it."""

    class Values(list[int]):
        moved = 0

        def __delitem__(self, place: SupportsIndex | slice) -> None:
            self.moved += 0 if isinstance(place, slice) else len(self) - int(place)
            super().__delitem__(place)

        def insert(self, place: SupportsIndex, value: int) -> None:
            self.moved += len(self) - int(place)
            super().insert(place, value)

    values = SortedDeque()
    values._values = kept = Values(range(2 * SLACK))
    for value in range(1, SLACK):
        values.remove(value)
        values.add(value)
        values.remove(value)
    assert list(values) == [0, *range(SLACK, 2 * SLACK)]
    assert kept.moved == 0


@pytest.mark.parametrize("forward", [1, FORWARD])
@given(steps=st.lists(st.tuples(st.booleans(), st.integers(0, 12)), max_size=60))
def test_equals_a_sorted_list(forward: int, steps: list[tuple[bool, int]]) -> None:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(sorted_deque, "FORWARD", forward)
        _compare(steps)


def _compare(steps: list[tuple[bool, int]]) -> None:
    values, expected = SortedDeque(), set[int]()
    for add, value in steps:
        if add and value not in expected:
            values.add(value)
            expected.add(value)
        elif not add and value in expected:
            values.remove(value)
            expected.remove(value)
        assert list(values) == sorted(expected)
        assert len(values) == len(expected)
        assert values.bisect_left(value) == len([one for one in expected if one < value])


def test_a_value_is_there_once_and_who_adds_it_is_told() -> None:
    values = SortedDeque([1, 2, 4])
    assert [values.add(value) for value in (4, 2, 3, 5, 0)] == [False, False, True, True, True]
    assert list(values) == [0, 1, 2, 3, 4, 5]
