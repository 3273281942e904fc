"""Tests for the async and blocking pool handles."""

import asyncio
import contextlib
import pickle  # noqa: TID251  users hand handles to other processes
import threading
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Space
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import (
    AsyncRunstate,
    ConflictError,
    LeaseLostError,
    NotFoundError,
    Runstate,
    ScopeCancelledError,
    ScopeHandle,
    ValidationError,
    WaitTimeoutError,
)
from runstate.testing import Server
from tests.clients.program import ClientProgram
from tests.sdk.support.settings import in_a_run, options

_names = count()


@pytest.fixture
def blocking(shared_space: Space) -> Iterator[Runstate]:
    with Runstate(**options(shared_space)) as client:
        yield client


@pytest.fixture
def pool(blocking: Runstate) -> str:
    """The name of a pool of two slots."""
    return str(blocking.pools.ensure(f"pool/ü {next(_names)}", capacity=2)["name"])


def looked(space: Space, name: str) -> dict[str, Any]:
    """Read the pool from the cluster."""
    (found,) = [row for row in space.do(space.cluster.nodes[0], "GET", "/permits")["permits"] if row["name"] == name]
    return dict(found)


def until_free(space: Space, name: str) -> None:
    """Wait until the pool has no holders or waiters, with a timeout shorter than a lease."""
    eventually(
        lambda: (looked(space, name)["unitsInUse"], looked(space, name)["waiting"]) == (0, 0),
        within_seconds=BEFORE_EXPIRY_SECONDS,
        what=lambda: f"a free pool: {looked(space, name)}",
    )


def test_slot_lifecycle(shared_space: Space, pool: str) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        browser = run.pool(pool)
        lease = await browser.acquire(units=2, lease_seconds=600)
        assert (lease.units, lease.generation, lease.is_lost, bool(lease.signal)) == (2, 1, False, False)
        assert lease.token() not in repr(lease)
        assert await browser.try_acquire() == {"kind": "capacity-unavailable"}
        with pytest.raises(ConflictError) as full:
            await browser.acquire(wait=False)
        assert full.value.code == "CAPACITY_UNAVAILABLE"
        status = await browser.status()
        assert (status["unitsTotal"], status["unitsInUse"], status["waiting"]) == (2, 2, 0)
        assert [(grant["id"], grant["units"]) for grant in status["grants"]] == [(lease.grant_id, 2)]
        until = lease.expires_at
        await lease.renew(lease_seconds=1200)
        assert 595 < (lease.expires_at - until).total_seconds() < 600 + HANG_SECONDS
        await lease.release()
        await lease.release()
        again = await run.pool_by_id(status["id"]).try_acquire()
        assert again["kind"] == "acquired"
        async with browser as inner:  # blocks can nest up to the capacity
            assert (inner.units, (await browser.status())["unitsInUse"]) == (1, 2)
        await again["lease"].release()

        async def generation(lease: Any) -> int:
            return int(lease.generation)

        assert await browser.run(generation, units=2) == 4
        assert await browser.run(lambda lease: lease.units, units=2) == 2
        assert (await browser.status())["unitsInUse"] == 0

    in_a_run(shared_space, work)


def test_blocking_slot_lifecycle(shared_space: Space, blocking: Runstate, pool: str) -> None:
    run = blocking.scopes.create()
    browser = run.pool(pool)
    with browser as first, browser as second:
        assert (first.units, second.generation) == (1, 2)
        assert browser.try_acquire() == {"kind": "capacity-unavailable"}
        first.renew()
    taken = run.pool_by_id(browser.status()["id"]).try_acquire(units=2)
    assert taken["kind"] == "acquired"
    taken["lease"].release()
    assert browser.run(lambda lease: lease.units, units=2) == 2

    async def units(lease: Any) -> int:
        await lease.renew()
        return int(lease.units)

    assert browser.run(units) == 1  # type: ignore[comparison-overlap]
    copy = pickle.loads(pickle.dumps(browser))
    with copy:
        assert browser.status()["unitsInUse"] == 1


def test_impossible_acquire_fails_without_waiting(blocking: Runstate, pool: str) -> None:
    run = blocking.scopes.create()
    with pytest.raises(ValidationError, match=r"units: must be at most 2, .* not 3"):
        run.pool(pool).acquire(units=3)
    with pytest.raises(ValidationError, match="units"):
        run.pool(pool).acquire(units=0)
    with pytest.raises(NotFoundError, match="unheard"):
        run.pool("unheard").acquire()
    run.cancel()
    with pytest.raises(ScopeCancelledError):
        run.pool(pool).acquire()


def test_waiters_are_served_in_order_across_clients(shared_space: Space, blocking: Runstate, pool: str) -> None:
    run = blocking.scopes.create()
    order: list[int] = []
    first = run.pool(pool).acquire(units=2)
    threads = []

    def wait(number: int) -> None:
        with Runstate(**options(shared_space)) as client:
            client.scope(run.id).pool(pool).acquire(units=2).release(order.append(number))

    def in_line() -> bool:
        return looked(shared_space, pool)["waiting"] == len(threads)

    for number in range(4):
        threads.append(threading.Thread(target=wait, args=[number]))
        threads[-1].start()
        eventually(in_line, what="in line")
    first.release()
    for thread in threads:
        thread.join()
    assert order == [0, 1, 2, 3]


def test_timed_out_waiter_leaves_the_wait_queue(shared_space: Space, blocking: Runstate, pool: str) -> None:
    run = blocking.scopes.create()
    with run.pool(pool).acquire() as lease:
        begun = time.monotonic()
        with pytest.raises(WaitTimeoutError, match="within 300 ms"):
            run.pool(pool).acquire(units=2, timeout_ms=300)
        assert time.monotonic() - begun >= 0.3
        with run.pool(pool).acquire(timeout_ms=0):
            assert looked(shared_space, pool)["waiting"] == 0
        assert not lease.is_lost


def test_cancelling_a_run_ends_its_waits(shared_space: Space, blocking: Runstate, pool: str) -> None:
    run = blocking.scopes.create()
    held = blocking.scopes.create().pool(pool).acquire(units=2)
    ends: list[BaseException] = []

    def wait() -> None:
        try:
            run.pool(pool).acquire()
        except ScopeCancelledError as error:
            ends.append(error)

    thread = threading.Thread(target=wait)
    thread.start()
    eventually(lambda: looked(shared_space, pool)["waiting"] == 1, what="in line")
    run.cancel()
    thread.join(BEFORE_EXPIRY_SECONDS)
    assert len(ends) == 1
    held.release()
    until_free(shared_space, pool)


@pytest.mark.slow
def test_cancelled_wait_leaves_no_waiter_or_slot(shared_space: Space, pool: str) -> None:
    """Cancel at many points around the moment of the grant."""

    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        browser = run.pool(pool)
        for step in range(25):
            held = await browser.acquire(units=2)
            waiting = asyncio.ensure_future(browser.acquire())
            while looked(shared_space, pool)["waiting"] != 1:
                await asyncio.sleep(0.005)
            release = asyncio.ensure_future(held.release())
            await asyncio.sleep(step * 0.0004)
            waiting.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await (await waiting).release()
            await release
        await asyncio.to_thread(until_free, shared_space, pool)

    in_a_run(shared_space, work)


def test_a_cancelled_acquire_leaves_no_slot(shared_space: Space, pool: str) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        for step in range(25):
            asking = asyncio.ensure_future(run.pool(pool).acquire())
            await asyncio.sleep(step * 0.0003)
            asking.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await (await asking).release()
        await asyncio.to_thread(until_free, shared_space, pool)

    in_a_run(shared_space, work)


@pytest.fixture
def short_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten long polls, so that waiters must poll again soon."""
    monkeypatch.setattr("runstate.limits.acquire.WAIT_SECONDS_MAX", 0.05)


@pytest.mark.usefixtures("short_requests")
def test_waiter_keeps_its_position_across_long_polls(shared_space: Space, blocking: Runstate, pool: str) -> None:
    run = blocking.scopes.create()
    held = run.pool(pool).acquire(units=2)
    order: list[int] = []
    threads = []

    def places() -> list[str]:
        waits = shared_space.do(shared_space.cluster.nodes[0], "GET", "/ops/waits?limit=1000")["waiting"]
        return [wait["waiterId"] for wait in waits if wait["permit"] == pool]

    def wait(number: int) -> None:
        run.pool(pool).acquire(units=2, timeout_ms=float("inf")).release(order.append(number))

    for number in range(4):
        threads.append(threading.Thread(target=wait, args=[number]))
        threads[-1].start()
        eventually(lambda: len(places()) == len(threads), what="in line")
    before = places()
    with pytest.raises(WaitTimeoutError, match="within 400 ms"):
        run.pool(pool).acquire(timeout_ms=400)
    eventually(lambda: places() == before, within_seconds=BEFORE_EXPIRY_SECONDS, what=lambda: f"{places()} as {before}")
    held.release()
    for thread in threads:
        thread.join()
    assert order == [0, 1, 2, 3]
    until_free(shared_space, pool)


@pytest.mark.usefixtures("short_requests")
def test_a_long_wait_ends_with_its_run(shared_space: Space, blocking: Runstate, pool: str) -> None:
    run = blocking.scopes.create()
    with blocking.scopes.create().pool(pool).acquire(units=2):
        ending = threading.Timer(0.25, run.cancel)
        ending.start()
        with pytest.raises(ScopeCancelledError):
            run.pool(pool).acquire()
        ending.join()


@pytest.mark.usefixtures("short_requests")
def test_a_long_wait_that_is_cancelled_leaves_no_slot(shared_space: Space, pool: str) -> None:
    """Cancel at many points around the next poll, and shortly after the grant."""

    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        browser = run.pool(pool)
        for step in range(16):
            held = await browser.acquire(units=2)
            waiting = asyncio.ensure_future(browser.acquire())
            await asyncio.sleep(0.045 + step * 0.002)
            release = asyncio.ensure_future(held.release())
            await asyncio.sleep(step % 8 * 0.001)
            waiting.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await (await waiting).release()
            await release
        await asyncio.to_thread(until_free, shared_space, pool)

    in_a_run(shared_space, work)


def test_slots_that_are_lost_cancel_the_work(memory_server: Server, shared_space: Space, pool: str) -> None:
    async def work(client: AsyncRunstate, run: ScopeHandle) -> None:
        child = await run.child()

        async def handler(lease: Any) -> None:
            await child.cancel()
            memory_server.advance(0)  # triggers a renewal
            await asyncio.sleep(600)

        with pytest.raises(LeaseLostError) as caught:
            await child.pool(pool).run(handler)
        assert isinstance(caught.value.__cause__, ScopeCancelledError)

    in_a_run(shared_space, work)
    until_free(shared_space, pool)


@pytest.mark.slow
def test_slots_of_a_killed_process_are_freed(
    memory_server: Server, shared_space: Space, blocking: Runstate, pool: str, tmp_path: Path
) -> None:
    run = blocking.scopes.create()
    node = shared_space.cluster.nodes[0]
    arguments = (pool, 2, 2, 0)
    with ClientProgram("ours", "pool_on_and_on.py", shared_space, node, tmp_path, *arguments) as program:
        program.wait_for("took")
        program.program.kill()
    memory_server.advance(5)
    with run.pool(pool).acquire(units=2, timeout_ms=25_000) as lease:
        assert lease.units == 2
