"""Tests for the async and blocking timer handles."""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import eventually
from runstate import (
    AsyncRunstate,
    ConfigError,
    ConflictError,
    DeadlineExceededError,
    Runstate,
    ScopeCancelledError,
    ScopeHandle,
    ValidationError,
    WaitTimeoutError,
)
from runstate.testing import Server
from tests.clients.lookups import events
from tests.sdk.support.settings import in_a_run, options


@pytest.fixture
def blocking(shared_space: Space) -> Iterator[Runstate]:
    with Runstate(**options(shared_space)) as client:
        yield client


def test_timer_lifecycle(memory_server: Server, shared_space: Space) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        timer = await run.timers.create(after_seconds=60)
        assert timer.fire_at is not None
        assert (await timer.status())["state"] == "ARMED"
        with pytest.raises(WaitTimeoutError) as caught:
            await timer.wait(timeout_ms=100)
        assert caught.value.code == "WAIT_TIMEOUT"
        # All waiters wake up, and later waits return too.
        waiting = asyncio.gather(timer.wait(timeout_ms=120_000), run.timers.get(timer.id).wait(timeout_ms=120_000))
        await asyncio.sleep(0.05)
        memory_server.advance(60)
        woken = await waiting
        assert woken == [await timer.wait(timeout_ms=0)] * 2
        assert woken[0]["fired_at"] >= timer.fire_at
        assert (await timer.status())["state"] == "ACKED"

    in_a_run(shared_space, work)


def test_blocking_timer_lifecycle(blocking: Runstate) -> None:
    run = blocking.scopes.create()
    past = datetime.now(UTC) - timedelta(days=1)
    timer = run.timers.create(at=past, name="größe/1 %")
    again = run.timers.create(after_seconds=500, name="größe/1 %")
    assert (again.id, again.fire_at) == (timer.id, timer.fire_at)
    assert timer.wait()["fired_at"] > past
    other = run.timers.create(after_seconds=1000)
    assert other.cancel()["state"] == "CANCELLED"
    with pytest.raises(ConflictError, match="was cancelled"):
        other.wait()
    assert other.status()["state"] == "CANCELLED"


def test_recurring_timer_returns_each_firing_once(memory_server: Server, blocking: Runstate) -> None:
    timer = blocking.scopes.create().timers.create(every_seconds=60, missed="CATCH_UP")
    memory_server.advance(180)
    fired = [timer.wait()["fired_at"] for _ in range(3)]
    assert fired == sorted(set(fired))
    assert timer.status()["everySeconds"] == 60
    timer.cancel()
    cron = blocking.scopes.create().timers.create(cron="0 9 * * 1-5", time_zone="Europe/Berlin")
    assert cron.status()["timeZone"] == "Europe/Berlin"


@pytest.mark.parametrize("error", [ScopeCancelledError, DeadlineExceededError])
def test_the_end_of_the_run_ends_the_wait(memory_server: Server, shared_space: Space, error: type[Exception]) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        child = await run.child(deadline=datetime.fromisoformat((await run.status())["createdAt"]) + timedelta(hours=1))
        waiting = asyncio.ensure_future((await child.timers.create(after_seconds=7200)).wait(timeout_ms=60_000))
        await asyncio.sleep(0.1)
        if error is ScopeCancelledError:
            await run.cancel()
        else:
            memory_server.advance("61m")
        with pytest.raises(error):
            await waiting

    in_a_run(shared_space, work)


def test_rejects_invalid_schedules(blocking: Runstate) -> None:
    timers = blocking.scopes.create().timers
    with pytest.raises(ConfigError, match="at"):
        timers.create(at=datetime.now())
    for wrong, field in [({}, "afterSeconds"), ({"after_seconds": -1}, "afterSeconds"), ({"cron": "x"}, "cron")]:
        with pytest.raises(ValidationError, match=field):
            timers.create(**wrong)


@pytest.mark.usefixtures("long_close")
def test_a_cancelled_create_leaves_no_timer(shared_space: Space) -> None:
    """Cancel at many points around the timer's creation."""
    runs: list[str] = []

    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        runs.append(run.id)
        for step in range(30):
            arming = asyncio.ensure_future(run.timers.create(after_seconds=1000))
            await asyncio.sleep(step * 0.0003)
            arming.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await (await arming).cancel()

    in_a_run(shared_space, work)

    def seen(kind: str) -> set[Any]:
        found = events(shared_space, shared_space.cluster.nodes[0], kind)
        return {event["aggregate"]["id"] for event in found if event["scopeId"] == runs[0]}

    eventually(lambda: seen("timer.created") == seen("timer.cancelled"), what="all are cancelled")
    assert seen("timer.created")


@pytest.mark.slow
def test_timer_wait_survives_the_loss_of_the_leader(crashable_cluster: Any) -> None:
    space = crashable_cluster.space()
    with Runstate(**options(space)) as client:
        timer = client.scopes.create().timers.create(after_seconds=6)
        begun = time.monotonic()
        crashable_cluster.leader().program.kill()
        assert timer.wait(timeout_ms=60_000)["fired_at"] >= timer.fire_at
        assert time.monotonic() - begun >= 3


def test_update_changes_the_schedule_of_a_named_timer(memory_server: Server) -> None:
    timers = memory_server.client().scopes.create().timers
    old = timers.create(name="report", cron="0 0 * * *")
    new = timers.create(name="report", cron="*/5 * * * *", update=True)
    assert (new.id, new.cancel()["cron"]) == (old.id, "*/5 * * * *")
    with pytest.raises(ConfigError, match="pass name="):
        timers.create(every_seconds=60, update=True)
