"""Clients for the tests of the SDK's features."""

from collections.abc import Iterator

import pytest

from runstate import Runstate
from runstate._core.runtime import clock
from runstate._core.runtime.loop import private_loop
from runstate.queues.worker.attempt import Attempt
from runstate.testing import server
from tests.sdk.support.settings import options


@pytest.fixture
def fresh() -> Iterator[Runstate]:
    """A client of an empty in-memory server."""
    with server() as made:
        yield made.client()


@pytest.fixture
def name(request):
    return request.node.name


@pytest.fixture
def client(shared_space, name):
    with Runstate(**options(shared_space, run=name)) as made:
        yield made


@pytest.fixture
def start_timeout(monkeypatch):
    """Return a function that starts the `timeout=` of the latest attempt. No other attempt times out."""
    start_timer = Attempt._start_timer
    timers = []
    monkeypatch.setattr(Attempt, "_start_timer", lambda attempt, seconds, _: timers.append((attempt, seconds)))
    return lambda: private_loop().loop.call_soon_threadsafe(start_timer, *timers.pop(), clock.monotonic())
