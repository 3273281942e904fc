"""Due items have one total order, regardless of the changes that produced them."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runstate_statemachine.store.deadline_index import DeadlineIndex


def drain(items: DeadlineIndex) -> list[tuple[int, str, str]]:
    drained = []
    while (item := items.first()) is not None:
        drained.append(item)
        items.move(item[1], item[2], item[0], None)
    return drained


def test_oldest_first_then_by_kind_and_key() -> None:
    items = DeadlineIndex()
    items.move("b", "1", None, 5)
    items.move("a", "2", None, 5)
    items.move("a", "1", None, 5)
    items.move("z", "0", None, 4)
    assert drain(items) == [(4, "z", "0"), (5, "a", "1"), (5, "a", "2"), (5, "b", "1")]


def test_first_does_not_remove_the_item() -> None:
    items = DeadlineIndex()
    items.move("a", "1", None, 5)
    assert items.first() == items.first() == (5, "a", "1")
    assert len(items) == 1


def test_moved_item_is_due_only_at_its_new_time() -> None:
    items = DeadlineIndex()
    items.move("a", "1", None, 5)
    items.move("a", "1", 5, 9)
    items.move("a", "2", None, 7)
    assert drain(items) == [(7, "a", "2"), (9, "a", "1")]


def test_item_moved_away_and_back_is_due_once() -> None:
    items = DeadlineIndex()
    for before_ms, after_ms in pairwise((None, 5, 9, 5)):
        items.move("a", "1", before_ms, after_ms)
    assert drain(items) == [(5, "a", "1")]
    assert len(items) == 0


@pytest.mark.parametrize("beside", [[], ["0"], ["0", "2"]])
def test_adding_and_removing_are_idempotent(beside: list[str]) -> None:
    items = DeadlineIndex()
    for key in beside:
        items.move("a", key, None, 3)
    items.move("a", "1", 3, None)
    assert len(items) == len(beside)
    items.move("a", "1", None, 3)
    items.move("a", "1", None, 3)
    assert drain(items) == [(3, "a", key) for key in sorted([*beside, "1"])]


def test_dead_slots_do_not_pile_up() -> None:
    items = DeadlineIndex()
    for before_ms, after_ms in pairwise((None, *range(10_000))):
        items.move("a", "1", before_ms, after_ms)
    assert len(items._heap) < 200
    assert drain(items) == [(9_999, "a", "1")]


def test_postponed_item_is_reindexed_only_at_its_old_deadline() -> None:
    items, at = DeadlineIndex(), {"1": 5, "2": 7}
    items.postpone_lazily("a", at.get)
    for key, at_ms in at.items():
        items.move("a", key, None, at_ms)
    for later_ms in range(6, 1_000):
        items.move("a", "1", at["1"], later_ms)
        at["1"] = later_ms
    assert len(items._heap) == 2
    assert items.not_before_ms() == 5
    assert items.first(4) is None
    assert items.not_before_ms() == 5
    assert items.first(5) is None
    assert items.not_before_ms() == 7
    assert items.first(6) is None
    assert items.first() == (7, "a", "2")
    items.move("a", "2", 7, None)
    assert items.first(998) is None
    assert items.first(999) == items.first() == (999, "a", "1")
    at["1"] = 3
    items.move("a", "1", 999, 3)
    assert items.first() == (3, "a", "1")
    items.move("a", "1", 3, None)
    assert (items.first(), items.not_before_ms(), len(items)) == (None, None, 0)


def test_first_reindexes_nothing_beyond_the_given_time() -> None:
    """Reindexing all renewed leases at once would block the event loop."""
    items, at = DeadlineIndex(), {}
    items.postpone_lazily("a", at.__getitem__)
    for place in range(1, 1_001):
        at[str(place)] = 2_000
        items.move("a", str(place), None, place)
    assert items.first(10) is None
    assert items.not_before_ms() == 11


@pytest.mark.slow
@pytest.mark.parametrize("put_off", ["", "a", "ab"])
@given(st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from("1234"), st.none() | st.integers(0, 6))))
def test_equals_a_sorted_dict(put_off: str, changes: list[tuple[str, str, int | None]]) -> None:
    """This holds whichever items were postponed, and however late they are requested."""
    items, model = DeadlineIndex(), dict[tuple[str, str], int]()
    for kind in put_off:
        items.postpone_lazily(kind, lambda key, kind=kind: model[(kind, key)])  # type: ignore[misc]
    for number, (kind, key, at_ms) in enumerate(changes):
        before_ms = model.pop((kind, key), None)
        if at_ms is not None:
            model[(kind, key)] = at_ms
        items.move(kind, key, before_ms, at_ms)
        assert len(items) == len(model)
        expected = min(((at, *name) for name, at in model.items()), default=None)
        earliest_ms = items.not_before_ms()
        assert expected is None or (earliest_ms is not None and earliest_ms <= expected[0])
        if number % 3 == 0:
            assert items.first(3) == (expected if expected is not None and expected[0] <= 3 else None)
        if number % 3 == 1:
            assert items.first() == expected
    expected_order = sorted((at, *name) for name, at in model.items())
    assert drain(items) == expected_order
