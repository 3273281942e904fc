"""Tests that async and blocking readers get each event once and in order, despite node failures and cancellation."""

import asyncio
import threading
from typing import Any

import pytest

from chaos.harness.cluster import Cluster
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import AsyncRunstate, ConfigError, CursorExpiredError, Runstate, UnavailableError, ValidationError
from runstate.testing import Server
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import options


def own(run: Any, *keys: str) -> None:
    """Cause two events for each key, the first of type `claim.acquired`."""
    for key in keys:
        with run.claim(key):
            pass


def test_events_are_listed_in_pages(memory_server: Server) -> None:
    client = memory_server.client()
    run = client.scopes.create()
    own(run, *"abcd")
    cursor, found = None, []
    while True:
        page = client.events.list(cursor=cursor, limit=3)
        found += [event for event in page["events"] if event["scopeId"] == run.id]
        if not page.get("more"):
            break
        cursor = page["nextCursor"]
    assert [event["type"] for event in found] == ["scope.created", *["claim.acquired", "claim.released"] * 4]

    async def main() -> None:
        async with memory_server.async_client() as other:
            assert await other.events.list(cursor=cursor, limit=3) == page

    asyncio.run(main())


def test_watch_resumes_after_the_cursor_of_any_event(memory_server: Server) -> None:
    client = memory_server.client()
    run = client.scopes.create()
    events = client.events.watch(scope_id=run.id, types=["claim.acquired", "scope.created"], limit=2)
    own(run, *"abcde")
    told = [next(events) for _ in range(5)]
    assert [event["aggregate"] for event in told] == [{"type": "claim", "id": key} for key in "abcde"]
    for read in range(5):
        rest = client.events.watch(cursor=told[read]["cursor"], types="claim.acquired", stop_event=threading.Event())
        assert [next(rest)["aggregate"]["id"] for _ in range(4 - read)] == list("abcde"[read + 1 :])
    one = client.events.watch(cursor=told[0]["cursor"], aggregate={"type": "claim", "id": "d"})
    assert [next(one)["type"] for _ in range(2)] == ["claim.acquired", "claim.released"]
    events.close()
    assert list(events) == []


def test_watch_rejects_invalid_arguments(memory_server: Server) -> None:
    client = memory_server.client()
    with pytest.raises(ConfigError, match="aggregate"):
        client.events.watch(aggregate={"id": "x"})
    with pytest.raises(ValidationError, match="limit"):
        client.events.watch(limit=0)
    with pytest.raises(CursorExpiredError):
        next(client.events.watch(cursor="evt_" + "f" * 20))


@pytest.mark.parametrize("kind", ["signal", "thread", "loop"])
def test_stop_event_ends_a_waiting_watch(memory_server: Server, kind: str) -> None:
    """The watch ends long before the long poll times out."""
    client = memory_server.client()
    lease = client.scopes.create().claim("k").acquire(lease_seconds=600)
    stop: Any = {"signal": lease.signal, "thread": threading.Event(), "loop": asyncio.Event()}[kind]
    events = client.events.watch(types="nothing", stop_event=stop)
    waiting = threading.Thread(target=lambda: list(events))
    waiting.start()
    waiting.join(0.3)
    assert waiting.is_alive()
    if kind == "signal":
        memory_server.advance(601)
    else:
        stop.set()
    waiting.join(BEFORE_EXPIRY_SECONDS)
    assert not waiting.is_alive()
    assert list(client.events.watch(stop_event=stop)) == []


def test_cancelled_read_loses_no_event(memory_server: Server) -> None:
    """Cancel at many points around the event's arrival."""

    async def main() -> None:
        async with memory_server.async_client() as client:
            run = await client.scopes.create()
            events = client.events.watch(scope_id=run.id, types=["claim.acquired"])
            told: list[str] = []

            async def read() -> None:
                told.append((await events.__anext__())["aggregate"]["id"])

            reading = asyncio.ensure_future(read())
            await asyncio.to_thread(eventually, lambda: events._cursor, what="the first read fixes the start position")
            reading.cancel()
            for step in range(40):
                reading = asyncio.ensure_future(read())
                lease = await run.claim(f"k{step}").acquire()
                await asyncio.sleep(step * 0.0002)
                reading.cancel()
                await asyncio.wait([reading])
                await lease.release()
            while len(told) < 40:
                await asyncio.wait_for(read(), BEFORE_EXPIRY_SECONDS)
            assert told == [f"k{step}" for step in range(40)]
            await events.aclose()
            assert [event async for event in events] == []

    asyncio.run(main())


def test_concurrent_readers_get_each_event_once(memory_server: Server) -> None:
    client = memory_server.client()
    run = client.scopes.create()
    events = client.events.watch(scope_id=run.id, types=["claim.acquired"], limit=3)
    told: list[str] = []

    def read() -> None:
        told.extend(next(events)["aggregate"]["id"] for _ in range(10))

    reading = [threading.Thread(target=read) for _ in range(4)]
    for thread in reading:
        thread.start()
    keys = [f"k{number}" for number in range(40)]
    own(run, *keys)
    for thread in reading:
        thread.join(BEFORE_EXPIRY_SECONDS)
    assert sorted(told) == sorted(keys)


@pytest.mark.usefixtures("short_backoff")
def test_watch_loses_no_event_in_a_long_outage(memory_server: Server) -> None:
    run = memory_server.client().scopes.create()
    with Proxy(memory_server.url) as proxy, memory_server.client(endpoints=proxy.url, retries=2) as client:
        events = client.events.watch(scope_id=run.id, types=["claim.acquired"])
        proxy.cut_replies(lambda request: True, times=1_000_000)
        reading = threading.Thread(target=lambda: told.append(next(events)["aggregate"]["id"]))
        told: list[str] = []
        reading.start()
        own(run, "a")
        eventually(lambda: len(proxy.requests) > 8, what="several calls in vain")
        assert told == []
        with pytest.raises(UnavailableError):
            client.events.watch()
        proxy.cut_replies(lambda request: False)
        reading.join(HANG_SECONDS)
        assert told == ["a"]


def test_a_client_that_is_closed_ends_the_watch(memory_server: Server) -> None:
    client = memory_server.client()
    events = client.events.watch(types="nothing")
    failures: list[Exception] = []

    def read() -> None:
        try:
            next(events)
        except UnavailableError as error:
            failures.append(error)

    reading = threading.Thread(target=read)
    reading.start()
    reading.join(0.3)
    client.close()
    reading.join(BEFORE_EXPIRY_SECONDS)
    assert len(failures) == 1


@pytest.mark.slow
def test_every_event_comes_once_and_in_order_whichever_node_dies(crashable_cluster: Cluster) -> None:
    space = crashable_cluster.space()
    told: dict[str, list[int]] = {"blocking": [], "asynchronous": []}

    def generation(event: Any) -> int:
        return int(event["payload"]["generation"])

    with Runstate(**options(space)) as watcher, Runstate(**options(space)) as worker:
        run = worker.scopes.create()
        wanted: dict[str, Any] = {"scope_id": run.id, "types": ["claim.acquired"]}
        events = watcher.events.watch(**wanted)
        begun = threading.Event()

        def watch() -> None:
            for event in events:
                if event["aggregate"]["id"] == "end":
                    return
                told["blocking"].append(generation(event))

        async def watch_async() -> None:
            async with AsyncRunstate(**options(space)) as client:
                async for event in client.events.watch(**wanted):
                    begun.set()
                    if event["aggregate"]["id"] == "end":
                        return
                    told["asynchronous"].append(generation(event))

        watching = [threading.Thread(target=watch), threading.Thread(target=asyncio.run, args=[watch_async()])]
        for thread in watching:
            thread.start()
        while not begun.is_set():
            own(run, "k")
        for node in list(crashable_cluster.nodes):
            node.program.kill()
            own(run, *["k"] * 20)
            crashable_cluster.restart([node])
        own(run, "k", "end")
        for thread in watching:
            thread.join(HANG_SECONDS)
    last = told["blocking"][-1]
    assert last > 60
    assert told["blocking"] == list(range(1, last + 1))
    first = told["asynchronous"][0]
    assert told["asynchronous"] == list(range(first, last + 1))
