"""Fixtures for tests of verbs that behave the same at both feature levels."""

from collections.abc import Iterator

import pytest

from runstate import Runstate
from runstate.testing import server


@pytest.fixture(params=[1, 2], ids=["level 1", "level 2"])
def each_level(request: pytest.FixtureRequest) -> Iterator[Runstate]:
    """A client of an empty in-memory server."""
    with server(feature_level=request.param) as made:
        yield made.client()
