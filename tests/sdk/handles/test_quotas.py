"""Tests for the async and blocking quota handles.

One-day windows keep a window from ending during a test, except at midnight.
"""

import asyncio
import pickle  # noqa: TID251  users hand handles to other processes
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from runstate import (
    AsyncRunstate,
    NotFoundError,
    Runstate,
    ScopeCancelledError,
    ScopeHandle,
    UnavailableError,
    ValidationError,
    WaitTimeoutError,
)
from tests.clients.program import ClientProgram
from tests.sdk.support.proxy import Proxy
from tests.sdk.support.settings import empty_space, in_a_run, options

DAY = 86_400

_names = count()


@pytest.fixture
def blocking(shared_space: Space) -> Iterator[Runstate]:
    with Runstate(**options(shared_space)) as client:
        yield client


@pytest.fixture
def quota(blocking: Runstate) -> str:
    """The name of a quota of three units a day."""
    now = datetime.now(UTC)
    if (now.hour, now.minute) == (23, 59):
        eventually(lambda: datetime.now(UTC).hour == 0, what="the next day")
    name = f"quota/ü {next(_names)}"
    return str(blocking.quotas.ensure(name, units_per_window=3, window_seconds=DAY)["name"])


def looked(space: Space, name: str) -> dict[str, Any]:
    """Read the quota from the cluster."""
    rows = space.do(space.cluster.nodes[0], "GET", "/allowances")["allowances"]
    (found,) = [row for row in rows if row["name"] == name]
    return dict(found)


def widen(space: Space, name: str, units: int) -> None:
    """Raise the daily quota, so that the waiters get their units."""
    path = f"/allowances/{looked(space, name)['id']}"
    space.do(space.cluster.nodes[0], "PATCH", path, {"unitsLimit": units})


def until_waiting(space: Space, name: str, number: int) -> None:
    eventually(
        lambda: looked(space, name)["waiting"] == number,
        within_seconds=BEFORE_EXPIRY_SECONDS,
        what=lambda: f"{number} in line: {looked(space, name)}",
    )


def test_quota_lifecycle(shared_space: Space, quota: str) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        calls = run.quota(quota)
        taken = await calls.take()
        assert (taken["units"], taken["remaining"]) == (1, 2)
        tried = await calls.try_take(units=2)
        assert tried["kind"] == "consumed"
        assert tried["consumption"]["remaining"] == 0
        assert await calls.try_take() == {"kind": "exhausted"}
        with pytest.raises(WaitTimeoutError, match="not available now"):
            await calls.take(wait=False)
        status = await run.quota_by_id((await calls.status())["id"]).status()
        assert (status["unitsLimit"], status["consumed"], status["remaining"]) == (3, 3, 0)
        assert (status["cooldownUntil"], status["waiting"]) == (None, 0)
        waiting = asyncio.ensure_future(calls.take(units=2, timeout_ms=float("inf")))
        await asyncio.to_thread(until_waiting, shared_space, quota, 1)
        widen(shared_space, quota, 6)
        late = await waiting
        assert (late["units"], late["remaining"], late["windowStart"]) == (2, 1, taken["windowStart"])
        until = (await calls.cooldown(600, "it said 429"))["cooldownUntil"]
        assert (await calls.status())["cooldownUntil"] == until
        assert await calls.try_take() == {"kind": "exhausted"}

    in_a_run(shared_space, work)


def test_blocking_quota_lifecycle(shared_space: Space, blocking: Runstate, quota: str) -> None:
    run = blocking.scopes.create()
    calls = pickle.loads(pickle.dumps(run.quota(quota)))
    assert calls.take(units=2)["remaining"] == 1
    tried = calls.try_take()
    assert (tried["kind"], tried["consumption"]["units"]) == ("consumed", 1)
    assert calls.try_take() == {"kind": "exhausted"}
    assert run.quota_by_id(calls.status()["id"]).cooldown(1)["cooldownUntil"]


def test_impossible_take_fails_without_waiting(blocking: Runstate, quota: str) -> None:
    run = blocking.scopes.create()
    with pytest.raises(ValidationError, match="units"):
        run.quota(quota).take(units=4)
    with pytest.raises(ValidationError, match="units"):
        run.quota(quota).take(units=0)
    with pytest.raises(ValidationError, match="seconds"):
        run.quota(quota).cooldown(0)
    with pytest.raises(NotFoundError, match="unheard"):
        run.quota("unheard").take()
    run.cancel()
    with pytest.raises(ScopeCancelledError):
        run.quota(quota).take()


def test_waiters_are_served_in_order_across_clients(shared_space: Space, blocking: Runstate, quota: str) -> None:
    run = blocking.scopes.create()
    run.quota(quota).take(units=3)
    order: list[int] = []
    threads = []

    def wait(number: int) -> None:
        with Runstate(**options(shared_space)) as client:
            client.scope(run.id).quota(quota).take(units=1 + number % 2)
            order.append(number)

    for number in range(4):
        threads.append(threading.Thread(target=wait, args=[number]))
        threads[-1].start()
        until_waiting(shared_space, quota, len(threads))
    for number, units in enumerate([4, 6, 7, 9]):
        widen(shared_space, quota, units)
        threads[number].join(BEFORE_EXPIRY_SECONDS)
        assert order == list(range(number + 1))


def test_timed_out_waiter_leaves_the_wait_queue(shared_space: Space, blocking: Runstate, quota: str) -> None:
    calls = blocking.scopes.create().quota(quota)
    calls.take(units=2)
    begun = time.monotonic()
    with pytest.raises(WaitTimeoutError, match="failed to take 2 units"):
        calls.take(units=2, timeout_ms=300)
    assert time.monotonic() - begun >= 0.3
    assert calls.take(timeout_ms=0)["remaining"] == 0
    with pytest.raises(WaitTimeoutError):
        calls.take(timeout_ms=0)
    assert looked(shared_space, quota)["waiting"] == 0


def test_wait_fails_when_the_run_ends_or_the_limit_drops_below_it(
    shared_space: Space, blocking: Runstate, quota: str
) -> None:
    run = blocking.scopes.create()
    run.quota(quota).take()
    ends: list[BaseException] = []

    def wait() -> None:
        try:
            run.quota(quota).take(units=3)
        except (ScopeCancelledError, ValidationError) as error:
            ends.append(error)

    for end, kind in ((lambda: widen(shared_space, quota, 2), ValidationError), (run.cancel, ScopeCancelledError)):
        thread = threading.Thread(target=wait)
        thread.start()
        until_waiting(shared_space, quota, 1)
        end()
        thread.join(BEFORE_EXPIRY_SECONDS)
        assert type(ends.pop()) is kind
        widen(shared_space, quota, 3)
    assert looked(shared_space, quota)["waiting"] == 0


@pytest.mark.slow
def test_cancelled_waiter_leaves_the_wait_queue(shared_space: Space, blocking: Runstate, quota: str) -> None:
    """Cancel at many points: before joining the wait queue, while waiting, and at the grant."""
    blocking.scopes.create().quota(quota).take(units=3)

    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        for step in range(40):
            waiting = asyncio.ensure_future(run.quota(quota).take(units=2))
            await asyncio.sleep(step * 0.0005)
            waiting.cancel()
            await asyncio.wait([waiting])
        await asyncio.to_thread(until_waiting, shared_space, quota, 0)
        assert looked(shared_space, quota)["consumed"] == 3
        for step in range(20):
            waiting = asyncio.ensure_future(run.quota(quota).take())
            await asyncio.to_thread(until_waiting, shared_space, quota, 1)
            widening = asyncio.ensure_future(asyncio.to_thread(widen, shared_space, quota, 4 + step))
            await asyncio.sleep(step * 0.0005)
            waiting.cancel()
            await asyncio.wait([waiting, widening])
            await asyncio.to_thread(until_waiting, shared_space, quota, 0)
            # Whether the waiter was served or had left, no other client's units are lost.
            left = looked(shared_space, quota)["remaining"]
            assert left in (0, 1)
            if left:
                await run.quota(quota).take(wait=False)

    in_a_run(shared_space, work)


def test_waiter_is_withdrawn_after_a_lost_response(shared_space: Space, blocking: Runstate, quota: str) -> None:
    run = blocking.scopes.create()
    run.quota(quota).take(units=3)
    with (
        Proxy(shared_space.cluster.nodes[0].url) as proxy,
        Runstate(**options(shared_space, [proxy.url], retries=0)) as client,
    ):
        proxy.cut_replies(lambda request: b"/wait " in request, times=1)
        with pytest.raises(UnavailableError, match="may have been applied"):
            client.scope(run.id).quota(quota).take(timeout_ms=600_000)
        assert proxy.cuts == 1
        until_waiting(shared_space, quota, 0)


@pytest.mark.slow
def test_quota_program_of_released_clients_runs(tmp_path: Path) -> None:
    with (
        empty_space() as (space, node),
        ClientProgram("ours", "quota_life.py", space, node, tmp_path, node.url, node.url) as program,
    ):
        seen = program.finish()
    assert seen == {
        "same": True,
        "differs": "CONFLICT",
        "taken": [2, 2, 2, 3],
        "exhausted": "exhausted",
        "overtakes": "exhausted",
        "waited": 3,
        "status": ["consumed", "cooldownUntil", "remaining", "waiting", "windowStart"],
        "cooldown": True,
        "shorter": True,
        "cooling": "exhausted",
        "timeout": "WAIT_TIMEOUT",
        "stopped": "SCOPE_CANCELLED",
    }
