"""Pytest plugin that splits the suite into a fast and a slow tier. CONTRIBUTING.md says what belongs in each."""

import re
from collections.abc import Iterable
from functools import cache
from pathlib import Path

import pytest
from hypothesis import is_hypothesis_test, settings

TESTS = Path(__file__).parent
# Every test in these folders is slow. The fast tier does not import them, so they may use the `test-slow` extra.
SLOW_FOLDERS = {
    TESTS / name
    for name in ("api/cli", "bench", "chaos", "clients", "console", "frameworks", "nginx", "ops", "sdk/mcp")
}
# Nor does it import a file that marks all its tests as slow, because every worker would pay for that.
SLOW_FILE = re.compile(r"^pytestmark = \[?pytest\.mark\.slow\b", re.MULTILINE)
# These files take much longer than the others. They run first, because a core would be idle if they ran last.
LONG_FILES = {
    TESTS / name
    for name in (
        "incidents/test_incidents.py",
        "integration/storage/test_busy_service.py",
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
    parser.addoption("--tier", choices=("fast", "slow"), help="run only the tests of this tier (default: both)")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow: runs in `make test-slow` instead of `make test`")
    if not config.getoption("--hypothesis-profile"):
        settings.load_profile("seeded")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return True if config.getoption("--tier") == "fast" and _is_slow(collection_path) else None


@pytest.hookimpl(tryfirst=True)  # before Hypothesis scans all modules for constants, which takes seconds
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if tier := config.getoption("--tier"):
        config.hook.pytest_deselected(items=[item for item in items if _tier_of(item) != tier])
        items[:] = [item for item in items if _tier_of(item) == tier]
        items.sort(key=lambda item: item.path not in LONG_FILES)


def _tier_of(item: pytest.Item) -> str:
    is_slow = item.get_closest_marker("slow") or any(_is_slow(node.path) for node in item.listchain())
    return "slow" if is_slow or is_hypothesis_test(item.obj) else "fast"


@cache
def _is_slow(path: Path) -> bool:
    return path in SLOW_FOLDERS or (path.match("test_*.py") and bool(SLOW_FILE.search(path.read_text("utf-8"))))
