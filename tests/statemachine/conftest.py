"""Fixtures for the state machine tests."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from tests.statemachine.support.driver import Driver
from tests.statemachine.support.specimens import declared


@pytest.fixture
def driver() -> Driver:
    """Two replicas with a space and an API key."""
    return Driver()


@pytest.fixture
def specimens() -> Iterator[SimpleNamespace]:
    """Declare the test primitive of `support/specimens.py` for one test."""
    with declared() as specimen:
        yield specimen
