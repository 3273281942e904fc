"""Sharing strings changes no value."""

from __future__ import annotations

from inspect import Parameter, signature
from typing import Any

import pytest
from msgspec import UNSET

from runstate_statemachine import registry
from runstate_statemachine.primitives.budgets.spending import Spending, Totals
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store import shared_strings
from runstate_statemachine.store.shared_strings import SharedStrings


def run_id(number: int = 1) -> str:
    """Return a new object."""
    return f"scp_{number:020x}"


@pytest.mark.parametrize(
    "values",
    [
        [1, True, "1", b"1", None, UNSET, {"a": 1}, (1,), (True,)],
        [(), ()],
        [("a", 1), ("b", True), ("c", None)],
        [(), ("a",), (("a", "b"), 2, ())],
        [Spending("b", "s", "m", "p", "s/", Totals((3, 5), price_lists=("x",))), Spending("b", "", "", "p", "")],
    ],
)
def test_values_keep_their_order_and_types(values: list[Any]) -> None:
    shared = SharedStrings().share(values)
    assert (shared, repr(shared)) == (values, repr(values))


def test_equal_strings_become_one_object_also_in_tuples_and_records() -> None:
    share = SharedStrings().share
    (first,) = share([run_id()])
    _, nested, record = share([None, (7, (run_id(),)), Spending("b", run_id(), "m", "p", "")])
    assert nested[1][0] is record.scope_id is first


def test_every_record_type_can_be_rebuilt_from_its_fields_in_order() -> None:
    assert registry.PRIMITIVES
    for record in Record.__subclasses__():
        kinds = {parameter.kind for parameter in signature(record).parameters.values()}
        assert kinds == {Parameter.POSITIONAL_OR_KEYWORD}, record


def test_old_strings_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_strings, "REMEMBERED_MAX", 3)
    share = SharedStrings().share
    first, *_ = share([run_id(1), run_id(2), run_id(3)])
    assert share([run_id(1)])[0] is not first
