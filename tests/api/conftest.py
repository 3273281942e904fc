"""The `space` fixture for CLI tests: an in-memory space for each test."""

from collections.abc import Iterator
from pathlib import Path

import pytest

import runstate.testing
from tests.api.support.cli_space import Space


@pytest.fixture
def space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Space]:
    monkeypatch.chdir(tmp_path)
    with runstate.testing.server() as server:
        yield Space(server, capsys)
