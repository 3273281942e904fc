"""Purging runs, and what the other clients of a purged run see."""

import asyncio

import pytest

from runstate import ConflictError, NonRetryableError, NotFoundError, StoppedError, use
from runstate.testing import server
from tests.sdk.durable.scene import wait_for
from tests.sdk.support.workers import serving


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


def test_repeated_request_is_refused_after_its_run_was_purged(empty):
    rs = empty.client(run="shop")
    request = rs.child("request", key="order-17")
    request.finish()
    request.purge()
    repeated = rs.child("request", key="order-17")
    with pytest.raises(StoppedError, match="use another key"):
        repeated.agent("checkout").send("order-17")
    repeated.finish()
    repeated.purge(erase=True)


def test_failed_undo_refuses_a_purge_and_an_erasure_reports_it(empty, caplog):
    def release(_):
        raise NonRetryableError("the airline is down")

    rs = empty.client(run="shop")
    book = rs.agent("book", lambda _: None)
    book.on_failure(release, undo=True)
    request = rs.child("request", key="trip")
    with use(request):
        book.send("acme")
    request.stop()
    with serving(rs):
        wait_for(book.hook.failed)
    with pytest.raises(ConflictError, match="has failed to undo"):
        request.purge()
    request.purge(erase=True)
    assert "although a hook in queue 'book.on_failure' has failed to undo" in caplog.text
