"""Options and fixtures of the whole suite."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections import Counter
from collections.abc import Iterator

import pytest

from chaos.harness.cluster import Cluster

pytest_plugins = ["tests.tiers"]

# Containers like to set this. The suite starts some thousand processes, each of which would compile all that it
# imports: one and a half seconds of a core for every node.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# The state machine tests build a new store after every entry. At the default threshold of 700 allocations, each store
# survives into the oldest generation, where it is expensive to collect.
gc.set_threshold(20_000)


@pytest.fixture(scope="module", autouse=True)
def _collect_garbage() -> Iterator[None]:
    """Report an unclosed socket or file in the module that leaked it, and not in an unrelated later test."""
    yield
    gc.collect()


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes shared by the tests of one file. Forking new nodes takes less CPU than keeping idle ones running."""
    with Cluster(tmp_path_factory.mktemp("shared") / "cluster") as nodes:
        yield nodes.start()


@pytest.fixture
def hurt_cluster(shared_cluster: Cluster) -> Iterator[Cluster]:
    """The same nodes, for a test that kills or pauses some: they are well again after it."""
    yield shared_cluster
    shared_cluster.heal()


def pytest_configure() -> None:
    """A shell lets what it starts in the background ignore Ctrl-C, and so would every program that a test starts."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_finish() -> None:
    """Exempt the imported modules and the collected tests from garbage collection: they live until the end."""
    gc.collect()
    gc.freeze()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="write the outcomes of the golden scripts anew; read the difference"
    )
    parser.addoption("--costs", action="store_true", help="say at the end how long the tests of each folder took")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if terminalreporter.config.getoption("--costs"):
        terminalreporter.section("seconds by folder, of all processes together")
        for folder, seconds in _seconds(terminalreporter).most_common():
            terminalreporter.write_line(f"{seconds:6.0f}  {folder}")


def _seconds(terminalreporter: pytest.TerminalReporter) -> Counter[str]:
    """By folder, with what its fixtures took. What lies beside the folders counts under `tests`."""
    seconds: Counter[str] = Counter()
    reports = [report for some in terminalreporter.stats.values() for report in some]
    for report in reports:
        if isinstance(report, pytest.TestReport):
            *folders, _ = report.nodeid.partition("::")[0].split("/")
            seconds["/".join(folders[:2])] += report.duration
    return seconds
