"""Pytest plugin that collects garbage, so that an unclosed socket or file in a reference cycle fails the run."""

import gc
from collections.abc import Iterator

import pytest


@pytest.fixture(scope="module", autouse=True)
def _collect_garbage() -> Iterator[None]:
    """Report a leak in the module that caused it, and not in an unrelated later test.

    Objects that outlive a module, such as imports, caches and pytest's reports, are frozen until the last test ends.
    Otherwise each collection would visit all of them again.
    """
    gc.collect()
    gc.freeze()
    yield
    gc.collect()


@pytest.fixture(scope="session", autouse=True)
def _collect_frozen_garbage() -> Iterator[None]:
    """Report the leaks of frozen objects as an error of the last test. Under xdist, a later error would be lost."""
    yield
    gc.unfreeze()
    gc.collect()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Function, nextitem: pytest.Item | None) -> None:
    """Drop the last test's references to its fixtures, which pytest would keep until after the last collection."""
    if nextitem is None:
        item.funcargs.clear()
