"""SortedSet behaves like a sorted list of distinct values, and keeps its chunks few and short."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runstate_statemachine.store import sorted_set
from runstate_statemachine.store.sorted_set import CHUNK_MAX, CHUNK_MIN, TUPLE_MAX, SortedSet, SortedTuple

VALUES = st.integers(0, 30)


@pytest.mark.parametrize(("chunk_min", "chunk_max"), [(1, 1), (2, 4), (CHUNK_MIN, CHUNK_MAX)])
@given(expected=st.sets(VALUES), steps=st.lists(st.tuples(st.booleans(), VALUES), max_size=80))
def test_equals_a_sorted_list(
    chunk_min: int, chunk_max: int, expected: set[int], steps: list[tuple[bool, int]]
) -> None:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(sorted_set, "CHUNK_MIN", chunk_min)
        patched.setattr(sorted_set, "CHUNK_MAX", chunk_max)
        values = SortedSet(sorted(expected))
        for add, value in steps:
            if add:
                assert values.add(value) == (value not in expected)
                expected = expected | {value}
            elif value in expected:
                values.remove(value)
                expected = expected - {value}
            else:
                with pytest.raises(ValueError, match=str(value)):
                    values.remove(value)
            _compare(values, sorted(expected), value)
            assert all(0 < len(chunk) <= chunk_max for chunk in values._chunks)


@pytest.mark.parametrize("value", [-1, 0, 3, 4, 2 * TUPLE_MAX])
def test_sorted_tuple_is_read_like_a_sorted_list(value: int) -> None:
    expected = list(range(0, 2 * TUPLE_MAX, 2))
    _compare(SortedTuple(expected), expected, value)


def _compare(values: SortedSet | SortedTuple, expected: list[int], value: int) -> None:
    later = [one for one in expected if one > value]
    assert (list(values), len(values)) == (expected, len(expected))
    assert (list(values.ascending(value)), values.count_after(value)) == (later, len(later))
    assert list(values.descending()) == expected[::-1]
    assert list(values.descending(value)) == [one for one in reversed(expected) if one < value]
    if expected:
        assert values.first() == expected[0]
    if expected and isinstance(values, SortedSet):
        assert values.last() == expected[-1]


@pytest.mark.parametrize("added", [range(0), range(5, 15), range(9, 12), range(10, 3 * CHUNK_MAX)])
def test_add_all_inserts_and_counts_the_new_values(added: range) -> None:
    values, expected = SortedSet(range(10)), sorted({*range(10), *added})
    assert values.add_all(added) == len(expected) - 10
    _compare(values, expected, 11)
    assert all(0 < len(chunk) <= CHUNK_MAX for chunk in values._chunks)


def test_inserts_in_random_order_split_chunks() -> None:
    values, count = SortedSet(), 10 * CHUNK_MAX
    for value in random.Random(1).sample(range(count), count):
        values.add(value)
    assert list(values) == list(range(count))
    assert all(CHUNK_MIN <= len(chunk) <= CHUNK_MAX for chunk in values._chunks)


def test_a_few_survivors_of_many_chunks_share_one() -> None:
    values = SortedSet(range(20 * CHUNK_MAX))
    for value in range(20 * CHUNK_MAX):
        if value % CHUNK_MAX:
            values.remove(value)
    assert values._chunks == [list(range(0, 20 * CHUNK_MAX, CHUNK_MAX))]


def test_replace_all_leaves_one_value() -> None:
    values = SortedSet([1, 2])
    values.replace_all(7)
    assert (list(values), len(values)) == ([7], 1)
