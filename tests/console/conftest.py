"""Fixtures for the console tests: one node with sample data, one browser, and a new tab per test."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, sync_playwright

from chaos.harness.cluster import Cluster, Space
from tests.console.screen import Screen, browser_path, launch, screen
from tests.console.swarm import Swarm, make_swarm


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip these tests when there is no browser."""
    here = Path(__file__).parent
    for item in items:
        if here in item.path.parents and browser_path() is None:
            item.add_marker(pytest.mark.skip(reason="no Chromium here; on Debian: apt-get install chromium"))


@pytest.fixture(scope="package")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("console") / "cluster", count=1) as nodes:
        yield nodes.start()


@pytest.fixture(scope="package")
def space(cluster: Cluster) -> Space:
    return cluster.space("research")


@pytest.fixture(scope="package")
def swarm(space: Space) -> Swarm:
    return swarm_in(space)


def swarm_in(space: Space) -> Swarm:
    node = space.cluster.nodes[0]
    return make_swarm(lambda method, path, body=None: space.do(node, method, path, body))


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    """Not session-scoped: Playwright keeps an event loop running in this thread, and other tests run their own."""
    with sync_playwright() as playwright:
        launched = launch(playwright)
        yield launched
        launched.close()


@pytest.fixture
def console(browser: Browser, cluster: Cluster, space: Space, swarm: Swarm) -> Iterator[Screen]:
    """The console with sample data, signed in with a key that has every permission."""
    with screen(browser, cluster.nodes[0].url) as shown:
        shown.sign_in(space.key)
        yield shown
