"""Pytest options and fixtures shared by all tests."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster
from runstate.config import env_file

pytest_plugins = ["tests.costs", "tests.leaks", "tests.pauses", "tests.skips", "tests.tiers"]

# Containers often set this variable. The suite starts thousands of processes, and without bytecode caching each node
# spends 1.5 s of CPU compiling its imports.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# The state machine tests build a new store after every entry. At the default threshold of 700 allocations, each store
# survives into the oldest generation, where it is expensive to collect.
gc.set_threshold(20_000)

# By default, a process that a message wakes preempts the sender, and both lose their CPU caches. Children inherit this
# policy. Only parallel runs use it, because only they have more runnable processes than cores.
if "PYTEST_XDIST_WORKER" in os.environ and sys.platform == "linux":
    with suppress(OSError):  # a sandbox may forbid it
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))

# A client without settings must not find the cluster that `make up` runs in the clone. For the same reason, start a
# program without settings in a temporary directory.
env_file.PATH = Path(os.devnull, "env")


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes shared by the tests of one file. Forking new nodes takes less CPU than keeping idle ones running."""
    with Cluster(tmp_path_factory.mktemp("shared") / "cluster") as nodes:
        yield nodes.start()


@pytest.fixture
def crashable_cluster(shared_cluster: Cluster) -> Iterator[Cluster]:
    """The shared cluster, for a test that kills or pauses nodes. It is healed after the test."""
    yield shared_cluster
    shared_cluster.heal()


def pytest_configure() -> None:
    """Restore SIGINT. A shell starts background jobs with it ignored, and the tests' children would inherit that."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="regenerate the expected output of the golden scripts; review the diff"
    )
