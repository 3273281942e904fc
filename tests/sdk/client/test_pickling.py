"""Pickled clients and decorated functions work in another process, in the same run."""

import pickle  # noqa: TID251  users hand them to other processes
import sys
from typing import Any

import pytest

from runstate import Runstate
from runstate.testing import Server


@pytest.fixture
def client(memory_server: Server) -> Runstate:
    return memory_server.client()


def copied(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))


def test_unpickled_client_is_in_the_same_run(client: Runstate) -> None:
    for one in (client, client.run("nightly", deadline="1h"), client.child("part"), client.child().child()):
        copy = copied(one)
        assert copy.run_id() == one.run_id() == copied(copy).run_id()


def test_closing_an_unpickled_client_leaves_other_copies_usable(client: Runstate, memory_server: Server) -> None:
    with copied(client), copied(client):
        pass
    assert copied(client).run_id() == client.run_id()
    assert copied(memory_server.async_client()).space_id == client.space_id


def test_unpickled_slots_keep_their_pool_and_options(client: Runstate) -> None:
    one = client.slots("gpu", max=1, units=1, timeout="5s", lease="1m")
    copy = copied(one)
    run = client.scope(client.run_id())
    with copy:
        assert run.pool("gpu").try_acquire() == {"kind": "capacity-unavailable"}
    assert (copy._timeout_ms, copy.lease_seconds) == (one._timeout_ms, one.lease_seconds) == (5000, 60)


def review(document: str) -> str:
    """A queue handler."""
    return document.upper()


def test_unpickled_queue_keeps_its_jobs_and_handler(client: Runstate, monkeypatch: pytest.MonkeyPatch) -> None:
    assert copied(client.queue("review")).send("a").id == client.queue("review").send("a").id
    made = client.queue("review", review)
    assert copied(made).handler is review
    monkeypatch.setattr(sys.modules[__name__], "review", made)  # as a decorator does it
    assert copied(made) is made
