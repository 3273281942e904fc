"""An event that ends many polls in one pass of the event loop lets the leader send heartbeats between them."""

import asyncio

import pytest

from tests.api.dispatch.test_operations import eventually
from tests.api.support.mailbox import Box
from tests.api.support.replica import LocalReplica
from tests.api.support.server import served

POLLS = 10


@pytest.fixture
def observers(monkeypatch):
    """Functions that run whenever the server lets its replica send heartbeats."""
    functions = []
    monkeypatch.setattr(LocalReplica, "keep_alive", lambda _: [function() for function in functions])
    return functions


@pytest.mark.parametrize("event", ["the run stops", "work arrives", "the node drains", "the clients disconnect"])
@served
async def test_heartbeats_can_be_sent_between_any_two_polls(api, observers, event):
    box = await Box.made(api)
    polls = await box.park(POLLS)
    await box.wait_for_round()
    seen = set()
    observers.append(lambda: seen.add(box.parked))
    if event == "the run stops":
        await api.call("POST", f"/scopes/{box.run}/cancel", {})
    elif event == "work arrives":
        await box.send_all(list(range(POLLS)))
    elif event == "the node drains":
        api.server._registry.drain()
    else:
        for poll in polls:
            poll.cancel()
    await asyncio.wait(polls)
    await eventually(lambda: not box.parked)
    assert seen >= set(range(1, POLLS))
