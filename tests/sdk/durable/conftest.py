import pytest

from tests.sdk.durable.scene import Scene
from tests.sdk.verbs.conftest import client as client
from tests.sdk.verbs.conftest import name as name


@pytest.fixture
def scene(client, name):
    return Scene(client, name)
