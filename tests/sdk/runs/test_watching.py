"""Tests for the `events` and `status` verbs."""

import asyncio
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest

import runstate
from chaos.harness.waiting import eventually
from runstate import RunEvent, RunState, Runstate, RunStatus, Waiting, WorkerStatus
from runstate._core.runtime.loop import run_sync
from runstate.testing import Server


@pytest.fixture
def client(memory_server: Server, request: pytest.FixtureRequest) -> Iterator[Runstate]:
    """A client in a new run."""
    with memory_server.client(run=request.node.name, worker="w") as made:
        yield made


def test_events_cover_only_the_run_and_its_children(memory_server: Server, client: Runstate) -> None:
    stop = threading.Event()
    events = client.events(types=["once.completed"], signal=stop)
    memory_server.client(run="another").once(lambda: 1, name="elsewhere")()
    client.child("part").once(lambda: 2, name="below")()
    client.once(lambda: 3, name="here")()
    told = [next(events), next(events)]
    assert [event.type for event in told] == ["once.completed"] * 2
    assert told[0].id < told[1].id
    assert all(abs(event.at - datetime.now(UTC)) < timedelta(minutes=5) for event in told)
    assert isinstance(told[0], RunEvent)
    assert told[0].data
    stop.set()
    assert list(events) == []


def test_aevents_yields_events(memory_server: Server, client: Runstate) -> None:
    async def main() -> None:
        told: list[str] = []

        async def watch() -> None:
            async for event in client.aevents(types=["claim.acquired"]):
                told.append(event.type)
                if len(told) == 2:
                    return

        watching = asyncio.ensure_future(watch())
        run = memory_server.async_client().scope(await client.arun_id())
        while not watching.done():
            async with run.claim("k"):
                await asyncio.sleep(0.01)
        assert told == ["claim.acquired"] * 2

    asyncio.run(main())


def test_events_also_lists_and_watches_the_space(client: Runstate) -> None:
    client.once(lambda: 1, name="a")()
    assert client.events.list(limit=1)["events"]
    cursor = client.events.list()["events"][0]["eventId"]
    assert next(client.events.watch(cursor=cursor))["eventId"] > cursor


def test_status_reports_state_workers_and_waiters(memory_server: Server, client: Runstate) -> None:
    assert client.status() == RunStatus(
        RunState(client.run_id(), client._space.session.config.run, "running", None), [], []
    )
    run = client.scope(client.run_id())

    def wait() -> None:
        memory_server.client().scope(run.id).claim("k").acquire(wait=True).release()

    waiting = threading.Thread(target=wait)
    with run.claim("k").acquire(lease_seconds=600) as lease:  # a renewal would change the status
        waiting.start()
        status = eventually(lambda: (s := client.status()).waiting and s, what="in line")
        assert status.waiting == [Waiting("claim", "k", 1)]
        assert status.workers == [WorkerStatus("w", 1, lease.expires_at)]
        assert asyncio.run(client.astatus()) == status
    waiting.join()
    part = client.child("part", deadline="1h")
    state = part.status().run
    assert (state.name, state.state) == ("part", "running")
    assert state.deadline is not None
    client.finish()
    assert client.status().run.state == "finished"
    assert part.status().run.state == "finished"


def test_status_works_without_the_read_permission(memory_server: Server, client: Runstate) -> None:
    made = run_sync(client._space.request("POST", "/keys", {"permissions": ["work"]}))
    with memory_server.client(api_key=made.body["key"], run="r") as worker:
        worker.stop()
        assert worker.status() == RunStatus(RunState(worker.status().run.id, "r", "stopped", None), [], [])


def test_module_functions_use_the_default_client(memory_server: Server) -> None:
    stop = threading.Event()
    events = runstate.events(types="once.completed", signal=stop)
    runstate.once(lambda: 1, name="a")()
    assert next(events).type == "once.completed"
    assert runstate.status().run.id == runstate.run_id()
