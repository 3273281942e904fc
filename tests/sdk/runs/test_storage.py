"""Results with a TTL, and work in a full space."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import runstate
import runstate.testing
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS
from runstate import ConfigError, NotFoundError, ResourceExhaustedError, context
from runstate._core.runtime.loop import run_sync
from runstate.limits.once import decorator
from runstate.llm import Meter
from tests.sdk.support.workers import serving


@pytest.mark.parametrize("stacked", [False, True])
def test_once_runs_again_after_its_ttl(client, memory_server, name, stacked):
    numbers = itertools.count(1)

    def count():
        return next(numbers)

    if stacked:
        count = client.slots(name, count, max=1)
        count()
        numbers = itertools.count(1)
    fetch = client.once(count, ttl="1h")
    assert fetch() == fetch() == 1
    memory_server.advance("61m")
    assert fetch() == 2


def test_waiter_gets_a_result_whose_ttl_is_zero(client, monkeypatch):
    started, waiting, wait, numbers = threading.Event(), threading.Event(), decorator.wait_while_held, itertools.count()
    monkeypatch.setattr(decorator, "wait_while_held", lambda *args, **more: waiting.set() or wait(*args, **more))
    fetch = client.once(lambda: [started.set(), waiting.wait(HANG_SECONDS), next(numbers)][-1], name="fetch", ttl=0)
    with ThreadPoolExecutor() as pool:
        first = pool.submit(fetch)
        assert started.wait(HANG_SECONDS)
        assert (fetch(), first.result(), fetch()) == (0, 0, 1)


def test_queue_ttl_expires_jobs_and_groups(client, memory_server, name):
    numbers = itertools.count(1)
    refresh = client.queue(name, lambda _: next(numbers), ttl=0)
    job = refresh.send("acme")
    assert refresh.send("acme").id == job.id
    with serving(client):
        assert (job.result(HANG_SECONDS), refresh("acme"), job.result(), refresh.gather(["acme"])) == (1, 2, 1, [3])
    memory_server.advance("1h")
    with pytest.raises(NotFoundError, match="ttl="):
        job.result()
    assert not run_sync(client._space.request("GET", "/scopes", query={"parentId": client.run_id()})).body["scopes"]


@pytest.mark.parametrize("ttl", [-1, "366d", "soon", True])
def test_invalid_ttl(client, ttl):
    with pytest.raises(ConfigError, match="ttl"):
        client.queue("q", ttl=ttl)


def test_full_space_uses_no_attempt_but_spending_is_charged(client, name, monkeypatch, caplog):
    monkeypatch.setattr("runstate.queues.worker.consumer.FIRST_PAUSE_SECONDS", 0.001)
    client.setup(budgets={name: {"limit": 9}})
    attempts = []

    @client.once(attempts=1)
    def step():
        attempts.append(context().attempt)
        if len(attempts) < 3:
            raise OSError("connection error") from ResourceExhaustedError("full", details={"spaceFull": True})

    @client.queue(name, attempts=1, budget={"name": name, "reserve": 2})
    def work(_):
        runstate.report_cost(1)
        step()
        return context().attempt

    with serving(client):
        assert work.send(1).result(BEFORE_EXPIRY_SECONDS) == 1
    assert (attempts, client.scope(client.run_id()).budget(name).status()["spent"]) == ([1, 1, 1], "3.00")
    assert "could not continue and keeps its attempts" in caplog.text


def count_records(rs):
    """Leave out the record of an API key's last use, which the server adds after a minute of real time."""

    def count_used_keys():
        return sum(key["lastUsedAt"] is not None for key in run_sync(rs._space.request("GET", "/keys")).body["keys"])

    while True:
        used = count_used_keys()
        total = run_sync(rs._space.request("GET", "/usage")).body["space"]["records"]
        if count_used_keys() == used:
            return total - used


@pytest.mark.slow
def test_records_of_a_service_level_off_over_60_days():
    with runstate.testing.server() as server:
        rs = server.client()
        records = {}
        meter = Meter("llm", rpm=500, tpm=200_000, budget=50, prices={"m": {"input": 1, "output": 1}}, runstate=rs)

        @rs.run("cache").once(ttl="3d")
        def fetch(day):
            with meter.call("m", input_tokens=1_200, max_output_tokens=500) as call:
                call.report_usage(input_tokens=1_100, output_tokens=320)

        read = rs.queue("read", rs.budget("tools", lambda day: fetch(day), limit=50, reserve="0.0004"), ttl=0)
        research = rs.queue("research", rs.once(lambda day: read.gather([day]), name="plan"))
        with serving(rs):
            for day in range(60):
                request = rs.child("research", key=day, tags={"customer": f"customer-{day}"})
                with runstate.use(request):
                    research(day)
                request.finish()
                read(-day - 1)  # these two are in the run that never ends
                read.gather([day])
                server.advance("1d")
                if day in (0, 32, 45, 59):
                    records[day] = count_records(rs)
    # The last to level off are the totals of customers, after 30 days without a charge.
    assert records[0] < records[32] == records[45] == records[59]
