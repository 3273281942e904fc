"""Clients for the tests of verbs."""

from collections.abc import Iterator

import pytest

from runstate import Runstate
from runstate.testing import server
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from tests.sdk.support.settings import options


@pytest.fixture(params=[1, FEATURE_LEVEL], ids=["level 1", "current level"])
def each_level(request: pytest.FixtureRequest) -> Iterator[Runstate]:
    """A client of an empty in-memory server."""
    with server(feature_level=request.param) as made:
        yield made.client()


@pytest.fixture
def name(request):
    return request.node.name


@pytest.fixture
def client(shared_space, name):
    with Runstate(**options(shared_space, run=name)) as made:
        yield made
