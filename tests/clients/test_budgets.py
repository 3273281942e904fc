"""Budgets with the released clients: `budget` in 0.3.0, and the budget calls in 0.1.1 and 0.2.0.

The limit is checked at the workers (see `held_units`), against spent plus reserved money at every instant. The
cluster's totals are recomputed from its events and must match what the workers report.
"""

from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.concurrency import NEVER_NS, peak_units
from tests.clients.held_units import all_holds
from tests.clients.lookups import events, row
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup
from tests.statemachine.support.ledger import Ledger

_names = count()


@pytest.fixture
def name() -> str:
    """A new budget in the shared space."""
    return f"budget {next(_names)}"


def _make(space: Space, node: Node, name: str, limit_minor: int) -> str:
    given = {"name": name, "currency": "USD", "scale": 2, "limitMinor": str(limit_minor)}
    return str(space.do(node, "POST", "/budgets", given)["id"])


def _books(space: Space, node: Node, name: str) -> Ledger:
    """Compute the totals from the events, and check that the budget shows the same."""
    found = row(space, node, "budgets", name)
    books = Ledger(found["id"]).read(events(space, node, "budget."))
    assert (books.limit, books.spent, books.reserved) == tuple(
        int(found[f"{sum_}Minor"]) for sum_ in ("limit", "spent", "reserved")
    )
    return books


def _spent(programs: list[ClientProgram]) -> int:
    return sum(line["spent"] for program in programs for line in program.seen() if "spent" in line)


# ---------------------------------------------------------------------- the limit


@pytest.mark.timeout(600)
def test_deaths_of_a_leader_and_a_worker_lose_no_money_and_make_none(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    limit = 12_000  # on a fast machine, workers spend 3,000 before the killed leader is back
    _make(shared_space, shared_cluster.nodes[0], name, limit)
    first, second = shared_cluster.followers()
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        for node in (first, second):
            crowd.start("0.3.0", "budget_on_and_on.py", node, name, 10, 7)
            crowd.start("0.3.0", "budget_on_and_on.py", node, name, 10, 10)
        crowd.start("0.1.1", "money_on_and_on.py", first, name, 25, 20)
        crowd.start("0.2.0", "money_on_and_on.py", second, name, 25, 20)
        dying = crowd.start("0.3.0", "budget_on_and_on.py", second, name, 10, 9)
        dying.wait_for("spent")
        crowd.kill(dying)
        crowd.over_a_leaders_death(lambda: crowd.count("spent"), 25)
        # When the budget is exhausted, every worker gets an error and none hangs.
        crowd.until(lambda: all(not program.program.alive for program in crowd.living), within_seconds=100)
        assert all(
            program.seen()[-2:] == [{"exceeded": "INSUFFICIENT_BUDGET"}, {"done": True}] for program in crowd.living
        )
    # The crashed worker's reservation stays until its settlement deadline, an hour from now.
    highest = peak_units(all_holds(crowd.programs, NEVER_NS // 2))
    assert limit - 25 < highest <= limit
    books = _books(shared_space, shared_cluster.nodes[0], name)
    assert books.limit - books.spent - books.reserved < 25, "the last rejected reservation would have fit"
    untold = books.spent - _spent(crowd.living)
    assert 0 <= _spent([dying]) - untold <= 9, "only the crashed worker's last charge may be missing"
    assert books.reserved in (0, 1, 10), "only the crashed worker's reservation, or its remainder, may be left"


def test_workers_that_spend_the_last_of_a_budget_at_once(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    """Each call costs more than it reserves. The total charged equals the limit exactly."""
    _make(shared_space, shared_cluster.nodes[0], name, 200)
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        for node in shared_cluster.nodes:
            crowd.start("0.3.0", "budget_on_and_on.py", node, name, 7, 23)
            crowd.start("0.3.0", "budget_on_and_on.py", node, name, 3, 1)
        for program in crowd.programs:
            assert program.finish()["exceeded"] == "INSUFFICIENT_BUDGET"
    books = _books(shared_space, shared_cluster.nodes[1], name)
    assert books.reserved == 0
    assert 200 - 7 < books.spent <= 200
    assert books.spent <= _spent(crowd.programs)


# ---------------------------------------------------------------------- reported results and errors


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
