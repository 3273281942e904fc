"""A run per request: keyed children, `use`, and the run that travels with a job."""

import asyncio
import gc
import logging
import pickle  # noqa: TID251  users hand clients to other processes
import threading
import weakref
from collections.abc import Awaitable
from decimal import Decimal

import pytest

from chaos.harness.waiting import HANG_SECONDS, eventually
from runstate import ConfigError, ConflictError, NotFoundError, Runstate, StoppedError, context, use
from runstate._core.runtime.loop import run_sync
from runstate._core.session.session import Space
from runstate.llm import Meter
from runstate.runs import run as runs
from tests.sdk.support.settings import options
from tests.sdk.support.workers import serving


@pytest.fixture
def fast_polls(monkeypatch):
    monkeypatch.setattr(runs, "POLL_INTERVAL_SECONDS", 0.02)


@pytest.fixture
def sent(monkeypatch):
    """The method, path and body of every request."""
    requests, send = [], Space.request

    async def record(space, method, path, body=None, **more):
        requests.append((method, path, body))
        return await send(space, method, path, body, **more)

    monkeypatch.setattr(Space, "request", record)
    return requests


def where(*_):
    return context().run.id


def spending(client, name):
    query = {"by": "tag", "tag": name}
    rows = run_sync(client._space.request("GET", "/spending", query=query)).body["spending"]
    return {row["name"]: Decimal(row["amount"]) for row in rows if row["kind"] == "TAG"}


def test_key_gives_the_same_child_also_after_its_end(client, shared_space, name):
    first = client.child("request", key=7, tags={"customer": "acme"})
    run_id = first.run_id()
    first.finish()
    with Runstate(**options(shared_space, run=name)) as other:
        for again in (first, other.child(key="7"), other.run(id=run_id), pickle.loads(pickle.dumps(first))):
            assert again.run_id() == run_id
            again.stop()
            with pytest.raises(StoppedError, match=r"key '7'.*another key"):
                again.once(where)()
        with pytest.raises(ConflictError, match="customer"):
            other.child(key=7, tags={"customer": "globex"}).run_id()
    handle = client.scope(client.run_id()).child(key=7)
    assert (handle.id, handle.status()["tags"]) == (run_id, {"customer": "acme"})


def test_run_by_id_never_creates(client):
    with pytest.raises(NotFoundError, match="To create a run"):
        pickle.loads(pickle.dumps(client.run(id="scp_ffffffff"))).run_id()


def test_id_of_a_run_is_refused_as_a_name(client):
    for join in (lambda name: client.run(name).stop(), client.scopes.join):
        with pytest.raises(ConfigError, match=r"run\(id="):
            join(client.run_id())
    client.run("scp_" + "f" * 20).run_id()


def test_stored_run_whose_name_is_an_id_opens(client):
    name = client.run_id()
    stored = run_sync(client._run.space.request("PUT", f"/runs/{name}", {})).body["id"]
    assert client.run(name).run_id() == stored


@pytest.mark.parametrize(
    "call",
    [
        lambda rs: rs.run(),
        lambda rs: rs.run("a", id="scp_1"),
        lambda rs: rs.run(id="scp_1", deadline="1h"),
        lambda rs: rs.child(key=""),
        lambda rs: rs.child(tags={"a b": "c"}),
        lambda rs: rs.child(tags={"customer": None}),
        lambda rs: use(rs.scope("scp_1")),
    ],
)
def test_invalid_arguments(client, call):
    with pytest.raises(ConfigError):
        call(client)


def test_calls_follow_the_innermost_use_unless_their_client_is_fixed(client, name):
    outer, inner, cache = client.child(tags={"a": "1"}), client.child(), client.run(f"{name} cache")
    own, shared = client.once(client.slots(name, where, max=1)), cache.once(where)
    with use(outer):
        with use(inner):
            assert own() == client.run_id() == inner.run_id()
        assert (own(), shared(), cache.run_id()) == (outer.run_id(), cache.run_id(), shared())
        assert client.child(tags={"b": "2"}).once(lambda: dict(context().run.tags), name="tags")() == {
            "a": "1",
            "b": "2",
        }
        with client.slots(f"{name} 2", max=2), use(inner), client.slots(f"{name} 2") as block:
            assert block.run.id == inner.run_id()
        assert own.forget()
        client.finish()
    assert (outer.status().run.state, client.status().run.state) == ("finished", "running")
    assert own() == client.run_id()


def test_use_reaches_other_clients_of_the_same_space_only(client, shared_space, name):
    with Runstate(**options(shared_space, run=f"{name} 2", worker="other")) as other, use(client):
        with other.slots(name, max=1) as block:
            assert (block.run.name, [each.worker for each in client.status().workers]) == (name, ["other"])
        elsewhere = Runstate(**options(shared_space, [f"{shared_space.cluster.urls[0]}/another"]))
        for stranger in (other.with_space("spc_other"), elsewhere):
            with pytest.raises(ConfigError, match="the current run is in space"):
                stranger.once(where)()


def test_streams_and_deferred_calls_keep_their_run(client, name):
    request, seen = client.child(), client.once(where)

    async def later():
        return seen()

    @client.slots(name, max=2)
    def stream():
        yield seen()
        yield seen()

    @client.slots(name, max=2)
    def deferred() -> Awaitable[str]:
        return later()

    async def main():
        with use(request):
            items, call = stream(), deferred()
            first = next(items)
        return [first, *items, await call]

    assert asyncio.run(main()) == [request.run_id()] * 3


@pytest.mark.parametrize("sync", [True, False])
def test_handlers_run_under_the_use_of_their_job(client, name, sync, sent, monkeypatch):
    monkeypatch.setattr(runs, "POLL_INTERVAL_SECONDS", 3600)

    async def async_handler(_):
        return [where(), context().run.key, await part.agather([1])]

    part = client.queue(f"{name} part", lambda _: client.run_id())
    whole = client.queue(name, (lambda _: [where(), context().run.key, part.gather([1])]) if sync else async_handler)
    request = client.child(key="r1")
    with serving(client):
        with use(request):
            job = whole.send(1)
        assert job.result(HANG_SECONDS) == [request.run_id(), "r1", [request.run_id()]]
        service = [client.run_id(), None, [client.run_id()]]
        assert whole.send(1).result(HANG_SECONDS) == service
        with use(request):
            assert request.queue(name).send(2).result(HANG_SECONDS) == service
    assert not [path for method, path, _ in sent if method == "GET" and path.startswith("/scopes")]


def test_spending_follows_the_request(client, name, request):
    tag, prices = request.node.originalname, {"m": {"input": 1, "output": 1}}
    meter = Meter(name, budget=50, prices=prices, runstate=client)
    client.setup(budgets={name: {"limit": 50}})

    @client.queue(name, budget={"name": name, "reserve": 1})
    def work(_):
        client.budget(name, lambda: None, reserve=2)()
        with meter.call("m", input_tokens=1, max_output_tokens=1) as call:
            call.report_usage(input_tokens=1, output_tokens=1, cost=4)

    with serving(client), use(client.child(tags={tag: "acme"})):
        work(1)
    assert spending(client, tag) == {"acme": 7}


def test_ended_request_signals_its_handler_and_is_no_failure(client, name, fast_polls, caplog):
    started, request, signalled = threading.Event(), client.child(key="r1"), []

    @client.queue(name)
    def work(wait):
        if wait:
            started.set()
            signalled.append(context().signal.wait(HANG_SECONDS))
            client.once(where)()

    with serving(client):
        with use(request):
            job = work.send(True)
        assert started.wait(HANG_SECONDS)
        request.stop()
        with pytest.raises(StoppedError):
            job.result(HANG_SECONDS)
        work(False)
    assert signalled == [True]
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


def test_handler_that_finishes_its_request_answers_it_and_its_retry(client, name):
    @client.queue(name)
    def work(number):
        client.finish()
        run_sync(client._space.leases.renew_all())
        return number

    with serving(client), use(client.child(key="r1")):
        assert work(1) == 1
    with use(client.child(key="r1")):
        assert (work(1), work.failed()) == (1, [])
        for new_work in (lambda: work.send(2), lambda: work.gather([1])):
            with pytest.raises(StoppedError, match="another key"):
                new_work()


def test_ended_requests_do_not_fail_a_shared_key(client, name):
    shared = client.run(f"{name} cache").once(lambda: client.once(where)(), name="fetch", attempts=1)
    (ended := client.child()).stop()
    with use(ended), pytest.raises(StoppedError):
        shared()
    assert shared() == client.run_id()


@pytest.mark.slow
def test_worker_keeps_nothing_of_its_requests(client, name, fast_polls):
    entered, step = weakref.WeakSet(), client.once(where)

    @client.queue(name, concurrency=4)
    def work(_):
        entered.add(runs.used_run())
        return step()

    def serve(count):
        jobs = []
        for _ in range(count):
            with use(client.child()):
                jobs.append(work.send(1))
        assert len({job.result(HANG_SECONDS) for job in jobs}) == count
        return len(client._space.session.cache._values)

    with serving(client):
        assert serve(1) == serve(20)
        # A connection or a timer keeps the context in which it was created.
        eventually(lambda: gc.collect() >= 0 and len(entered) <= 6, what="the runs are freed")
