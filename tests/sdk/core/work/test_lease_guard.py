"""Lease blocks that are exited by another task or thread, or never exited."""

import asyncio
import contextlib
import gc
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import BlockingPoolLease, PoolLease, Runstate
from runstate.testing import Server
from tests.sdk.core.runtime.test_loop import forked


@pytest.fixture
def client(memory_server: Server, request: pytest.FixtureRequest) -> Iterator[Runstate]:
    """A client in a new run that has a pool."""
    with memory_server.client(run=request.node.name) as made:
        made.pools.ensure("pool", capacity=10)
        yield made


def until_nothing_is_held(client: Runstate) -> None:
    eventually(
        lambda: not client._space.session.leases, within_seconds=BEFORE_EXPIRY_SECONDS, what="everything is handed back"
    )


def in_thread(call: Callable[[], Any]) -> Any:
    """Call the function in a new thread and return its result."""
    given: list[Any] = []
    thread = threading.Thread(target=lambda: given.append(call()))
    thread.start()
    thread.join(HANG_SECONDS)
    return given[0]


def test_dropped_generator_releases_its_lease(client: Runstate) -> None:
    async def pages() -> AsyncIterator[int]:
        async with client.slots("pool"):
            yield 1
            yield 2

    async def main() -> None:
        async for _ in pages():
            assert client.context() is not None
            break
        while client._space.session.leases:  # the event loop closes it in a separate task
            await asyncio.sleep(0.01)
        assert client.context() is None
        async with client.slots("pool") as context:
            assert client.context() is context

    asyncio.run(asyncio.wait_for(main(), BEFORE_EXPIRY_SECONDS))


def test_block_releases_its_own_lease_from_any_task(memory_server: Server, client: Runstate) -> None:
    """Fixtures do this: their teardown may run in another task, which may have entered the same pool."""
    pool = memory_server.async_client().scope(client.run_id()).pool("pool")

    async def fixture() -> AsyncIterator[PoolLease]:
        async with pool as lease:
            yield lease

    async def main() -> None:
        first, second = fixture(), fixture()
        others = await asyncio.ensure_future(anext(first))
        async with pool as inner:
            own = await anext(second)
            await first.aclose()
            assert [lease._lease.ended for lease in (others, inner, own)] == [True, False, False]
        assert [lease._lease.ended for lease in (inner, own)] == [True, False]
        await asyncio.ensure_future(second.aclose())
        assert own._lease.ended

    asyncio.run(main())


def test_block_releases_its_own_lease_from_any_thread(client: Runstate) -> None:
    pool, slots = client.scope(client.run_id()).pool("pool"), client.slots("pool")

    def dependency() -> Iterator[BlockingPoolLease]:
        with slots, pool as lease:
            yield lease

    first, second = dependency(), dependency()
    others, own = in_thread(lambda: next(first)), next(second)
    first.close()
    assert [lease._lease.ended for lease in (others, own)] == [True, False]
    in_thread(second.close)
    assert own._lease.ended
    assert client.context() is None
    until_nothing_is_held(client)


def test_exit_stack_releases_its_own_tasks_lease_then_the_newest(memory_server: Server, client: Runstate) -> None:
    pool = memory_server.async_client().scope(client.run_id()).pool("pool")

    async def main() -> None:
        stacks = [contextlib.AsyncExitStack() for _ in range(3)]
        leases = [await asyncio.ensure_future(stack.enter_async_context(pool)) for stack in stacks[:2]]
        leases.append(await stacks[2].enter_async_context(pool))
        for stack, ended in zip(reversed(stacks), ([2], [1, 2], [0, 1, 2]), strict=True):
            await stack.aclose()
            assert [number for number, lease in enumerate(leases) if lease._lease.ended] == ended

    asyncio.run(main())


def test_child_forked_in_a_block_stops_polling_its_run(client: Runstate, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runstate.runs.run.POLL_INTERVAL_SECONDS", 0.05)
    slots = client.slots("pool")

    def child() -> bool:
        with slots:
            assert client._run._polling_loop is not None
        return eventually(lambda: client._run._polling_loop is None, what="looked at no more")

    with slots:
        assert forked(child) == 0


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # closed outside an event loop
def test_lease_is_released_when_its_event_loop_is_closed(client: Runstate) -> None:
    slots = client.slots("pool")  # outlives the block, and must not keep it alive
    loop, entered = asyncio.new_event_loop(), list[bool]()

    async def work() -> None:
        async with slots:
            entered.append(True)
            await asyncio.sleep(600)

    async def main() -> None:
        task = asyncio.ensure_future(work())
        task._log_destroy_pending = False  # type: ignore[attr-defined]
        while not entered:
            await asyncio.sleep(0.01)

    loop.run_until_complete(main())
    assert len(client._space.session.leases) == 1
    loop.close()
    gc.collect()
    until_nothing_is_held(client)
