"""Fitting the connection limit to the open-file limit."""

from __future__ import annotations

import resource
from collections.abc import Iterator

import pytest

from runstate_api.http.connection_limits import RESERVED_FILES, connections_allowed


@pytest.fixture(autouse=True)
def limits() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_the_soft_limit_is_raised_as_far_as_is_needed() -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (512, hard))
    assert connections_allowed(600) == 600
    assert resource.getrlimit(resource.RLIMIT_NOFILE) == (600 + RESERVED_FILES, hard)


def test_soft_limit_is_never_lowered() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert connections_allowed(10) == 10
    assert resource.getrlimit(resource.RLIMIT_NOFILE) == before


def test_hard_limit_caps_the_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 1024))
    monkeypatch.setattr(resource, "setrlimit", lambda *_: None)
    assert connections_allowed(20_000) == 1024 - RESERVED_FILES
