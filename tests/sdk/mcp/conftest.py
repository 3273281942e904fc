"""Each test gets its own run, project directory and home directory."""

import secrets

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate.mcp.settings import Settings


@pytest.fixture(autouse=True)
def _home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.delenv("RUNSTATE_AGENT", raising=False)


@pytest.fixture(autouse=True)
def _long_exit(monkeypatch):
    monkeypatch.setattr("runstate.mcp.agents.EXIT_SECONDS", HANG_SECONDS)


@pytest.fixture
def settings(memory_server, tmp_path):
    (tmp_path / "project/src").mkdir(parents=True)
    return Settings(run=secrets.token_hex(4), root=tmp_path / "project", lease_seconds=600)
