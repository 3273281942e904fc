"""Quotas with the released clients: `limit` and `take` in 0.3.0, and the quota calls in 0.1.1 and 0.2.0.

Windows use the cluster's wall time, which may lag the machine's clock by a second and never goes back. The events are
checked against the workers' reports of how many units they received and when they waited.
"""

from collections import Counter, defaultdict
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.waiting import eventually
from runstate_statemachine.schema.types import time_ms
from tests.clients.lookups import events, process_of, row
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup

WINDOW_MS = 1_000
BEHIND_MS = 1_500  # maximum lag of the cluster's clock; a node steps forward at a lag of 1,000

_names = count()


@pytest.fixture
def run() -> str:
    """A new run in the shared space."""
    return f"quotas {next(_names)}"


def _taken(found: list[dict[str, Any]]) -> list[tuple[int, int]]:
    """Return (wall time in milliseconds, units) for every grant, oldest first."""
    return [(time_ms(datetime.fromisoformat(event["createdAt"])), event["payload"]["units"]) for event in found]


def _fullest(taken: list[tuple[int, int]], window_ms: int) -> int:
    """Return the most units granted in any aligned window."""
    windows: Counter[int] = Counter()
    for at_ms, units in taken:
        windows[at_ms // window_ms] += units
    return max(windows.values())


def _most_within(taken: list[tuple[int, int]], window_ms: int) -> int:
    """Return the most units granted in any sliding window of this length."""
    return max(sum(units for at, units in taken if from_ms <= at < from_ms + window_ms) for from_ms, _ in taken)


def _require_rate(taken: list[tuple[int, int]], mode: str, limit: int) -> None:
    """Check all grants against the guarantee of the quota's mode."""
    match mode:
        case "FIXED":
            assert _fullest(taken, WINDOW_MS) <= limit
        case "SLIDING":
            assert _most_within(taken, WINDOW_MS) <= limit
        case "TOKEN_BUCKET":
            for first, (from_ms, _) in enumerate(taken):
                units = 0
                for at_ms, more in taken[first:]:
                    units += more
                    assert units * WINDOW_MS <= limit * (WINDOW_MS + at_ms - from_ms), (from_ms, at_ms, units)


def _require_told_truly(found: list[dict[str, Any]], crowd: WorkerGroup, limit: int) -> None:
    """Check that each worker's reports match its grants, in units and, within clock error, in time.

    The total must also fit the windows that elapsed on the machine's clock. A killed worker may have unreported grants.
    """
    of_worker: dict[int, list[tuple[int, int]]] = defaultdict(list)
    for event, taken in zip(found, _taken(found), strict=True):
        of_worker[process_of(event["payload"]["holder"])].append(taken)
    lines = []
    for program in crowd.programs:
        told = [line for line in program.seen() if "called" in line]
        given = of_worker.pop(program.program.pid, [])
        assert len(given) - len(told) in ((0,) if program in crowd.living else (0, 1))
        for line, (at_ms, units) in zip(told, given, strict=False):
            assert units == line["called"]
            assert line["asked"] // 1_000_000 - BEHIND_MS <= at_ms <= line["took"] // 1_000_000, (line, at_ms)
        lines += told
    assert not of_worker, "units were granted to an unknown client"
    lasted_ms = (max(line["took"] for line in lines) - min(line["asked"] for line in lines)) // 1_000_000
    assert sum(line["called"] for line in lines) <= limit * (2 + (lasted_ms + BEHIND_MS) // WINDOW_MS)


def test_a_limit_is_shared_by_processes_at_all_nodes(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        for node in shared_cluster.nodes:
            crowd.start("0.3.0", "quota_many.py", node, 4, 10, "2s", 2)
        assert [program.finish()["made"] for program in crowd.programs] == [list(range(4))] * 3
    taken = _taken(events(shared_space, shared_cluster.nodes[1], "allowance.consumed", "größe/1 %"))
    assert [units for _, units in taken] == [2] * 15
    assert _fullest(taken, 2_000) <= 10
    assert row(shared_space, shared_cluster.nodes[0], "allowances", "größe/1 %")["waiting"] == 0


def test_limit_errors(shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str) -> None:
    node = shared_cluster.nodes[1]
    with ClientProgram("0.3.0", "quota_ends.py", shared_space, node, tmp_path, RUNSTATE_RUN=run) as program:
        seen = program.finish()
    assert seen == {
        "waits": True,
        "unknown": "NOT_FOUND",
        "first": "fine",
        "differing": "ConflictError",
        "too many": "VALIDATION_FAILED",
        "second": "fine",
        "timeout": "TimeoutError",
        "stopped": "StoppedError",
    }
    # No abandoned waiter remains in the wait queue.

    def quota() -> dict[str, Any]:
        return row(shared_space, node, "allowances", "ends")

    eventually(lambda: quota()["waiting"] == 0, within_seconds=10, what=lambda: f"nobody in line: {quota()}")
    assert quota()["consumed"] == 2


@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
def test_quota_lifecycle(shared_cluster: Cluster, shared_space: Space, tmp_path: Path, version: str) -> None:
    first, second, _ = shared_cluster.nodes
    space = shared_cluster.space(version, permissions=("work", "resource_config", "read"))
    with ClientProgram(version, "quota_life.py", space, first, tmp_path, first.url, second.url) as program:
        seen = program.finish()
    assert seen == {
        "same": True,
        "differs": "CONFLICT",
        "taken": [2, 2, 2, 3],
        "exhausted": "exhausted",
        "overtakes": "exhausted",
        "waited": 3,
        "status": ["consumed", "cooldownUntil", "remaining", "waiting", "windowStart"],
        "cooldown": True,
        "shorter": True,
        "cooling": "exhausted",
        "timeout": "WAIT_TIMEOUT",
        "stopped": "SCOPE_CANCELLED",
    }


@pytest.mark.timeout(600)
@pytest.mark.parametrize("mode", ["FIXED", "SLIDING", "TOKEN_BUCKET"])
def test_deaths_of_a_leader_and_a_worker_break_no_limit_and_are_no_error(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str, mode: str
) -> None:
    name, limit = f"on and on, {mode}", 6
    settings = {"name": name, "unitsLimit": limit, "windowSeconds": WINDOW_MS // 1_000, "mode": mode}
    shared_space.do(shared_cluster.nodes[0], "POST", "/allowances", settings)
    first, second = shared_cluster.followers()
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        # Some workers take several units, some look up the limit, and some declare it.
        for node in (first, second):
            crowd.start("0.3.0", "quota_on_and_on.py", node, name, 2)
            crowd.start("0.3.0", "quota_on_and_on.py", node, name, 1, *([limit] if mode == "FIXED" else []))
        dying = crowd.start("0.3.0", "quota_on_and_on.py", first, name, 1)
        crowd.more(lambda: crowd.count("called"), 5)
        dying.wait_for("called")
        crowd.kill(dying)
        crowd.over_a_leaders_death(lambda: crowd.count("called"), 8)
        crowd.terminate()
    found = events(shared_space, shared_cluster.nodes[0], "allowance.consumed", name)
    _require_told_truly(found, crowd, limit)
    _require_rate(_taken(found), mode, limit)
    assert sum(units for _, units in _taken(found)) > 3 * limit, "inconclusive: too few windows elapsed"
