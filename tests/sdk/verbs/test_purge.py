"""Purging runs, and what the other clients of a purged run see."""

import asyncio

import pytest

from runstate import ConflictError, NotFoundError, StoppedError
from runstate.testing import server


@pytest.fixture
def empty():
    with server() as made:
        yield made


def test_a_run_is_purged_only_after_it_has_ended_and_its_leases_are_gone(empty):
    rs = empty.client(run="nightly")
    with pytest.raises(ConflictError, match="has not used it"):
        rs.purge()
    run = rs.scope(rs.run_id())
    with pytest.raises(ConflictError, match="it is active"):
        rs.purge()
    lease = run.claim("key").acquire()
    rs.finish()
    with pytest.raises(ConflictError, match="still holds a lease"):
        rs.purge()
    lease.release()
    rs.purge()
    asyncio.run(rs.apurge())  # a repeat does nothing
    with pytest.raises(NotFoundError):
        run.status()


def test_ended_runs_are_purged_by_age(empty):
    rs = empty.client()
    rs.run("old").finish()
    empty.advance("2h")
    rs.run("young").stop()
    assert [rs.scopes.purge(older_than="1h")["purged"] for _ in range(2)] == [1, 0]
    assert asyncio.run(empty.async_client().scopes.purge())["purged"] == 1


def test_clients_that_missed_a_purge_stop_without_redoing_work(empty):
    owner, caller, worker, finisher = clients = [empty.client(run="nightly") for _ in range(4)]
    calls = []
    fetch = caller.once(lambda: calls.append(1), name="fetch")
    fetch()
    worker.queue("jobs")(lambda job: calls.append(job))
    assert len({client.run_id() for client in clients}) == 1
    owner.finish()
    owner.purge()
    with pytest.raises(StoppedError, match="purged"):
        fetch()
    worker.serve()
    finisher.finish()
    assert calls == [1]


def test_erasure_removes_the_text_or_says_that_it_cannot(empty):
    rs = empty.client(run="service")
    customer = rs.child("customer", key="acme")
    customer.emit("text", {"text": "secret"})
    customer.stop()
    customer.purge(erase=True)
    assert next(rs.events(types=["erased"], after="start")).data == {}
    rs.stop()
    rs.purge()
    with pytest.raises(NotFoundError):
        rs.purge(erase=True)
