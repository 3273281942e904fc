"""Comparisons that run each baseline from git. `test_released_logs.py` has those with stored results."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path

import pytest

from chaos.harness.builds import ROOT
from tests.earlier_build import RELEASED_LEVELS, ROLLING_LEVELS, baseline_id, baseline_tree
from tests.statemachine.compatibility.builds import REPLAY, random_logs_of, replay_in, run
from tests.statemachine.compatibility.logs import WHAT_TO_DO, compare, replay_here

pytestmark = pytest.mark.slow

CONSTANTS = str(Path(__file__).with_name("compatibility") / "constants.py")
# Constants that no operation or due item uses, as `path: NAME` below the package. These may change without a gate.
NOT_APPLIED = ("diagnostics/", "schema/log_entry.py: FEATURE_LEVEL", "schema/log_entry.py: LOWEST_SERVED_LEVEL")
# The current name of each released constant that was moved or renamed.
RENAMED = {
    "primitives/queues/dead_letters.py: PAGE_BYTES_MAX": "store/pagination.py: PAGE_BYTES_MAX",
    "primitives/tasks/handlers.py: MERGED_RUNS_MAX": "diagnostics/tasks/queries.py: MERGED_RUNS_MAX",
    "primitives/tasks/history_handlers.py: FORMAT_MAX": "primitives/histories/records.py: FORMAT_MAX",
}
MOVED_FILES = {
    f"primitives/queues/{name}.py": f"primitives/queues/{package}/{name}.py"
    for package, names in {
        "operations": ("dead_letters", "message_handlers", "stored_payloads"),
        "selection": ("budget_keys", "dispatch", "unparking"),
    }.items()
    for name in names
}


@pytest.mark.parametrize("level", ROLLING_LEVELS, ids=baseline_id)
def test_a_release_that_can_roll_replays_random_logs_of_this_build_to_the_same_state(level):
    earlier, logs = baseline_tree(level), random_logs_of(ROOT, level)
    compare(replay_in(earlier, logs), {name: replay_here(log) for name, log in logs.items()})


# The first baseline has another source layout.
@pytest.mark.parametrize("level", RELEASED_LEVELS[1:], ids=baseline_id)
def test_constants_and_declared_gates_keep_their_released_values(level):
    """No log reaches every limit, or uses an operation before its level. Gate a new value by giving it a new name."""
    released, current = constants_of(baseline_tree(level)), constants_of(ROOT)
    assert released["core/steps.py: CHANGES_MAX"] == 1000
    frozen = {current_name(name): value for name, value in released.items() if not name.startswith(NOT_APPLIED)}
    assert [name for name in frozen if name not in current] == [], "add the new name of each to RENAMED"
    assert {name: current[name] for name in frozen} == frozen, WHAT_TO_DO


def test_each_side_of_the_comparison_runs_its_own_build():
    for tree in (ROOT, *map(baseline_tree, RELEASED_LEVELS)):
        source = Path(run(tree, REPLAY, "--source").decode().strip())
        assert source.is_relative_to(tree / "statemachine")


def current_name(name):
    file, _, constant = name.partition(": ")
    return RENAMED.get(name, f"{MOVED_FILES.get(file, file)}: {constant}")


@cache
def constants_of(tree: Path) -> dict[str, float]:
    return json.loads(run(tree, CONSTANTS))
