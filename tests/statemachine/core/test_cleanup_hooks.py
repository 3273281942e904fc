"""Registration, order and budgets of the cleanup hooks for runs and spaces."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context
from runstate_statemachine.store.tables import Store
from tests.statemachine.support.specimens import Specimen


@pytest.fixture(autouse=True)
def empty_register(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleanup_hooks, "RUN_HOOKS", {})
    monkeypatch.setattr(cleanup_hooks, "SPACE_HOOKS", {})


def context(store: Store) -> Context:
    return Context(store, "spc_default", b"", 1, 0, 0, position=0, entropy=b"")


def steps(have: dict[str, int], log: list[tuple[str, int]]) -> Any:
    def step_of(name: str) -> Any:
        def step(_: Context, owner: str, budget: int) -> int:
            taken = min(have[name], budget)
            have[name] -= taken
            log.append((name, taken))
            return taken

        return step

    return step_of


def test_steps_share_the_budget_in_the_order_of_their_names(specimens: SimpleNamespace) -> None:
    have, log = {"b": 3, "a": 4, "c": 2}, []
    step_of = steps(have, log)
    for name in have:
        cleanup_hooks.register_run(name, end=step_of(name), remove=step_of(name))
    at = context(Store())
    assert cleanup_hooks.end_run(at, "scp_1", 5) == 5
    assert log == [("a", 4), ("b", 1)]
    assert cleanup_hooks.purge_run(at, "scp_1", 5) == 4  # less than asked for: nothing is left
    assert set(have.values()) == {0}


def test_end_hook_is_optional(specimens: SimpleNamespace) -> None:
    log: list[tuple[str, int]] = []
    cleanup_hooks.register_run("a", remove=steps({"a": 1}, log)("a"))
    at = context(Store())
    assert cleanup_hooks.end_run(at, "scp_1", 5) == 0
    assert log == []
    assert cleanup_hooks.purge_run(at, "scp_1", 5) == 1


def test_duplicate_hook_name_is_rejected(specimens: SimpleNamespace) -> None:
    step = steps({}, [])("a")
    cleanup_hooks.register_run("a", remove=step)
    cleanup_hooks.register_space("a", step)
    with pytest.raises(AssertionError):
        cleanup_hooks.register_run("a", remove=step)
    with pytest.raises(AssertionError):
        cleanup_hooks.register_space("a", step)


def test_delete_step_removes_a_group_in_index_order(specimens: SimpleNamespace) -> None:
    store = Store()
    rows = store.rows(specimens.table)
    for number in range(5):
        rows.put(Specimen(id=f"s{number}", group="g" if number else "other", rank=-number))
    step = cleanup_hooks.delete_step(specimens.table, specimens.ranked)
    at = context(store)
    assert step(at, "g", 3) == 3
    assert [row.id for row in rows.ordered(specimens.ranked, "g")] == ["s1"]
    assert step(at, "g", 3) == 1
    assert step(at, "g", 3) == 0
    assert "s0" in rows
