"""Fixtures for the CLI tests."""

from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

import runstate.testing
from chaos.harness.cluster import Cluster
from runstate_api import cli
from tests.api.support.cli_space import Space
from tests.sdk.support.timers import long_timers as long_timers

_shared_parser = cache(cli.parser)


@pytest.fixture(autouse=True)
def _reuse_parser(monkeypatch: pytest.MonkeyPatch) -> None:
    """Building the argument parser costs more than most commands do."""
    monkeypatch.setattr(cli, "parser", _shared_parser)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One real node, shared by the tests of one file."""
    with Cluster(tmp_path_factory.mktemp("single") / "cluster", count=1) as nodes:
        yield nodes.start()


@pytest.fixture
def space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Space]:
    """An in-memory space for each test."""
    monkeypatch.chdir(tmp_path)
    with runstate.testing.server() as server:
        yield Space(server, capsys)
