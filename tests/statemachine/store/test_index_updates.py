"""Table observers are called exactly when a record's state requires it."""

from __future__ import annotations

from itertools import product

import pytest

from runstate_statemachine.store.index_updates import TableObserver, UpdateSteps

STATES = (None, "a", "b", "c")
FOLLOWED = ("a", "b")


class Witness(TableObserver):
    """Records which update method was called."""

    def __init__(self) -> None:
        self.asked: list[str] = []

    def on_insert(self, key: str, old: object, new: object) -> None:
        self.asked.append("come")

    def on_delete(self, key: str, old: object, new: object) -> None:
        self.asked.append("leave")

    def on_update(self, key: str, old: object, new: object) -> None:
        self.asked.append("move")


def asked(change: tuple[str | None, str | None], states: tuple[str, ...], fixed: bool) -> list[str]:
    witness = Witness()
    for step in UpdateSteps([(witness, states, fixed)])[change]:
        step("key", None, None)
    return witness.asked


@pytest.mark.parametrize("change", [*product(STATES, STATES)][1:])
def test_observer_of_some_states_is_called_only_for_those(change: tuple[str | None, str | None]) -> None:
    before, after = (state in FOLLOWED for state in change)
    expected = {(False, False): [], (False, True): ["come"], (True, False): ["leave"], (True, True): ["move"]}
    assert asked(change, FOLLOWED, fixed=False) == expected[before, after]
    assert asked(change, FOLLOWED, fixed=True) == [step for step in expected[before, after] if step != "move"]


def test_observer_of_all_states_sees_every_change() -> None:
    assert [asked(change, (), fixed=False) for change in ((None, "c"), ("c", "a"), ("a", None))] == [
        ["come"],
        ["move"],
        ["leave"],
    ]


@pytest.mark.parametrize("change", [*product(STATES, STATES)][1:])
def test_reverse_change_calls_the_same_observers_in_the_same_order(change: tuple[str | None, str | None]) -> None:
    steps = UpdateSteps([(Witness(), (), False), (Witness(), FOLLOWED, False), (Witness(), ("c",), True)])
    there, back = steps[change], steps[change[::-1]]
    assert [step.__self__ for step in there] == [step.__self__ for step in back]  # type: ignore[attr-defined]
