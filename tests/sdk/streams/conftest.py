"""A client with its own run, and a chat whose handler blocks or is async."""

import pytest

from tests.sdk.streams.chat import Chat
from tests.sdk.support.clients import client as client
from tests.sdk.support.clients import name as name


@pytest.fixture(params=["blocking", "async"])
def each_chat(request, client, name):
    return Chat(client, name, request.param == "blocking")


@pytest.fixture
def chat(client, name):
    return Chat(client, name, False)
