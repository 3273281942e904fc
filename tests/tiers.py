"""Pytest plugin that splits the suite into a fast and a slow tier. CONTRIBUTING.md says what belongs in each.

The commit tier is the part of the slow tier that `.ci/run` includes without `--full`.
"""

import re
from collections.abc import Iterable
from functools import cache
from pathlib import Path

import pytest
from hypothesis import is_hypothesis_test, settings

from tests.earlier_build import LAST_LEVEL, ROLLING_LEVELS, baseline_id

TESTS = Path(__file__).parent
# Every test in these folders is slow. The fast tier does not import them, so they may use the `test-slow` extra.
SLOW_FOLDERS = {
    TESTS / name
    for name in (
        "api/cli",
        "bench",
        "chaos",
        "clients",
        "console",
        "frameworks",
        "nginx",
        "ops",
        "sdk/mcp",
        "sdk_simulation",
    )
}
# Nor does it import a file that marks all its tests as slow, because every worker would pay for that.
SLOW_FILE = re.compile(r"^pytestmark = \[?pytest\.mark\.slow\b", re.MULTILINE)
NEWEST_ARCHIVE = max(path.stem for path in TESTS.glob("sdk/durable/released/*.zip"))
# The commit tier has the slow tests whose IDs begin with one of these patterns. It imports only the files that match
# the part before `::`, so that it needs no more than the `dev` extra.
COMMIT_TIER = [
    r"tests/api/cli/(client|common|control|core|observe)/",
    r"tests/api/cli/export/test_round_trip.py",
    r"tests/api/cli/test_(main|meter_checks|rollback_window).py",
    rf"tests/integration/storage/test_baseline_data.py::.*\[{baseline_id(LAST_LEVEL)} at level {LAST_LEVEL}",
    rf"tests/sdk/durable/history/test_released.py::.*-{NEWEST_ARCHIVE}\]",
    rf"tests/statemachine/test_released_logs.py::.*\[{LAST_LEVEL}-(gates|scripts|random)",
    rf"tests/statemachine/test_released_logs.py::.*\[{ROLLING_LEVELS[0]}-(gates|random)",
    r"tests/statemachine/test_two_builds.py::test_constants",
    r"tests/test_released_names.py",
    r"tests/typescript/test_suite.py::test_slow_group\[(queues|limits|durable)\]",
]
# These files take much longer than the others. They run first, because a core would be idle if they ran last.
LONG_FILES = {
    TESTS / name
    for name in (
        "incidents/test_incidents.py",
        "integration/storage/test_baseline_data.py",
        "integration/storage/test_busy_service.py",
        "sdk/durable/other_jobs/test_waiting_parents.py",
        "sdk_simulation/test_search.py",
        "statemachine/test_released_logs.py",
        "statemachine/test_scripts.py",
        "typescript/test_package.py",
        "typescript/test_suite.py",
    )
}

# `seeded` draws the same examples on every run. `long` draws new ones, and prints a blob that replays a failure.
settings.register_profile(
    "seeded", max_examples=60, stateful_step_count=40, deadline=None, print_blob=True, derandomize=True, database=None
)
settings.register_profile(
    "long", max_examples=2_000, stateful_step_count=60, deadline=None, print_blob=True, derandomize=False
)


def seeds(values: Iterable[int], fast: int = 1) -> pytest.MarkDecorator:
    """Parametrize `seed`. The first `fast` values run in the fast tier, and the others in the slow tier."""
    cases = [pytest.param(seed, marks=pytest.mark.slow if index >= fast else ()) for index, seed in enumerate(values)]
    return pytest.mark.parametrize("seed", cases)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=("fast", "slow", "commit"), help="run only this tier (default: all tests)")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: runs in `make test-slow` instead of `make test`")
    if not config.getoption("--hypothesis-profile"):
        settings.load_profile("seeded")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    tier = config.getoption("--tier")
    if tier == "commit" and collection_path.is_relative_to(config.rootpath):
        return True if _is_outside_commit_tier(collection_path, config.rootpath) else None
    return True if tier == "fast" and _is_slow(collection_path) else None


def _is_outside_commit_tier(path: Path, root: Path) -> bool:
    """Whole folders are left out too, because their `conftest.py` may import a package that the tier lacks."""
    name = path.relative_to(root).as_posix()
    if path.is_dir():
        return path.parent == root / "tests" and not any(pattern.startswith(f"{name}/") for pattern in COMMIT_TIER)
    return path.match("test_*.py") and not any(re.match(pattern.partition("::")[0], name) for pattern in COMMIT_TIER)


@pytest.hookimpl(tryfirst=True)  # before Hypothesis scans all modules for constants, which takes seconds
def pytest_collection_modifyitems(session: pytest.Session, config: pytest.Config, items: list[pytest.Item]) -> None:
    if tier := config.getoption("--tier"):
        config.hook.pytest_deselected(items=[item for item in items if not _is_in(tier, item)])
        items[:] = [item for item in items if _is_in(tier, item)]
        items.sort(key=lambda item: item.path not in LONG_FILES)
    if tier == "commit" and config.args_source is pytest.Config.ArgsSource.TESTPATHS and not session.testsfailed:
        _check_commit_tier(items)


def _check_commit_tier(items: list[pytest.Item]) -> None:
    """Without this check, a renamed test would leave the tier unnoticed."""
    for pattern in COMMIT_TIER:
        if not any(re.match(pattern, item.nodeid) for item in items):
            raise pytest.UsageError(f"no slow test matches {pattern}; update COMMIT_TIER in tests/tiers.py")


def _is_in(tier: str, item: pytest.Item) -> bool:
    if tier == "commit":
        return _tier_of(item) == "slow" and any(re.match(pattern, item.nodeid) for pattern in COMMIT_TIER)
    return _tier_of(item) == tier


def _tier_of(item: pytest.Item) -> str:
    is_slow = item.get_closest_marker("slow") or any(_is_slow(node.path) for node in item.listchain())
    return "slow" if is_slow or is_hypothesis_test(item.obj) else "fast"


@cache
def _is_slow(path: Path) -> bool:
    return path in SLOW_FOLDERS or (path.match("test_*.py") and bool(SLOW_FILE.search(path.read_text("utf-8"))))
