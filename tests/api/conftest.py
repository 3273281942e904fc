"""Fixtures for the tests of the API and the CLI."""

from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

import runstate.testing
from chaos.harness.cluster import Cluster
from chaos.harness.waiting import HANG_SECONDS
from runstate_api import cli
from tests.api.support.cli_space import Space
from tests.sdk.support.timers import long_timers as long_timers

# These would either fail a paused test, or end a wait that something else must end and so hide a fault.
LONG_TIMEOUTS = {
    "runstate_api.auth.key_last_used.REPORT_INTERVAL_SECONDS": 3600,  # each report is a log entry
    "runstate_api.cli.client.readiness.PROBE_SECONDS": HANG_SECONDS,
    "runstate_api.cli.node.probe.TIMEOUT_SECONDS": HANG_SECONDS,
    "runstate_api.core.limits.HEAD_SECONDS": 600,
    "runstate_api.http.listener.TLS_HANDSHAKE_SECONDS": 600,
    "runstate_api.endpoints.event_stream.HEARTBEAT_SECONDS": 600,
}

_shared_parser = cache(cli.parser)


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A test of one of these timeouts patches it again."""
    for name, seconds in LONG_TIMEOUTS.items():
        monkeypatch.setattr(name, seconds)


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
