"""Budgets with the released clients: `budget` in 0.3.0, and the budget calls in 0.1.1 and 0.2.0."""

from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from tests.clients.lookups import events, row
from tests.clients.program import ClientProgram
from tests.statemachine.support.ledger import Ledger

_names = count()


@pytest.fixture
def name() -> str:
    """A new budget in the shared space."""
    return f"budget {next(_names)}"


def _books(space: Space, node: Node, name: str) -> Ledger:
    """Compute the totals from the events, and check that the budget shows the same."""
    found = row(space, node, "budgets", name)
    books = Ledger(found["id"]).read(events(space, node, "budget."))
    assert (books.limit, books.spent, books.reserved) == tuple(
        int(found[f"{sum_}Minor"]) for sum_ in ("limit", "spent", "reserved")
    )
    return books


@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
def test_budget_lifecycle(shared_cluster: Cluster, tmp_path: Path, version: str) -> None:
    first, second, third = shared_cluster.nodes
    space = shared_cluster.space(version, permissions=("work", "resource_config", "read"))
    with ClientProgram(version, "money_life.py", space, first, tmp_path, first.url, second.url) as program:
        seen = program.finish()
    assert seen == {
        "same": True,
        "another limit": "CONFLICT",
        "another scale": "CONFLICT",
        "reserved": ["0.60", "ACTIVE", "0.40"],
        "nothing left": "INSUFFICIENT_BUDGET",
        "part": ["ACTIVE", "25", "0", "35"],
        "repeated": True,
        "other amount": "IDEMPOTENCY_CONFLICT",
        "too much": "CONFLICT",
        "status": ["100", "25", "75", "0"],
        "rows": [["a", "ACTIVE", "35", "25"], ["b", "ACTIVE", "40", "0"]],
        "void": "35",
        "void again": "CONFLICT",
        "void repeated": "35",
        "whole": "SETTLED",
        "ended": "CONFLICT",
        "unknown": "NOT_FOUND",
        "stopped": "SCOPE_CANCELLED",
        "after the end": "SETTLED",
        "in the end": ["100", "0", "0"],
    }
    assert _books(space, third, "geld/ü").charged == 100


def test_budget_decorator_charges_and_errors(shared_cluster: Cluster, shared_space: Space, tmp_path: Path) -> None:
    node = shared_cluster.nodes[2]
    with ClientProgram(
        "0.3.0", "budget_life.py", shared_space, node, tmp_path, RUNSTATE_RUN="what calls cost"
    ) as program:
        seen = program.finish()
    assert seen == {
        "unknown": "NOT_FOUND",
        "less": "0.15",
        "nothing": "0",
        "more": "0.25",
        "fails": "ValueError",
        "differing": "ConflictError",
        "tells no cost": "ConfigError",
        "async": "done",
        "too much": "BudgetExceededError",
        "spends": True,
        "more than there is": "9.00",
        "used up": "BudgetExceededError",
        "stopped": "StoppedError",
    }
    books = _books(shared_space, node, "größe/1 %")
    assert (books.spent, books.reserved) == (100, 0)
    charged = [
        int(event["payload"]["chargedMinor"]) for event in events(shared_space, node, "budget.settled", "größe/1 %")
    ]
    assert charged == [15, 25, 5, 10, 45]


def test_call_is_charged_after_its_reservation_was_voided(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, third = shared_cluster.nodes
    may_end = tmp_path / "may end"
    with ClientProgram(
        "0.3.0", "budget_late.py", shared_space, first, tmp_path, name, may_end, RUNSTATE_RUN=name
    ) as program:
        program.wait_for("runs")
        budget = row(shared_space, second, "budgets", name)["id"]
        (held,) = shared_space.do(second, "GET", f"/budgets/{budget}")["reservations"]
        ended: dict[str, Any] = {"reservationId": held["id"], "workKey": "somebody else"}
        assert shared_space.do(third, "POST", f"/budgets/{budget}/void", ended)["releasedMinor"] == "20"
        may_end.touch()
        assert program.finish()["result"] == "0.30"
    books = _books(shared_space, second, name)
    assert (books.spent, books.reserved) == (30, 0)
    assert sorted(books.ended.values()) == ["SETTLED", "VOIDED"]
