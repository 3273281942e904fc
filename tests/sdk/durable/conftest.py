"""A client with its own run, and a scene for each test."""

import pytest

from tests.sdk.durable.scene import Scene
from tests.sdk.verbs.conftest import client as client
from tests.sdk.verbs.conftest import name as name


@pytest.fixture
def scene(client, name):
    return Scene(client, name)
