"""Synchronous callers wait for the awaitable that a user's function returns."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from runstate.testing import Server


@pytest.fixture(params=["claim", "pool"])
def held(memory_server: Server, request: pytest.FixtureRequest) -> Any:
    """A claim, and a pool of one slot."""
    client = memory_server.client()
    client.pools.ensure("k", capacity=1)
    return getattr(client.scopes.create(), request.param)("k")


class Working:
    """Reports whether another client can acquire the held resource while the work runs."""

    def __init__(self, held: Any) -> None:
        self.held = held

    async def __call__(self, lease: Any) -> str:
        await asyncio.sleep(0)
        return str((await asyncio.to_thread(self.held.try_acquire))["kind"])


def colours(work: Working) -> list[Callable[[Any], Any]]:
    return [work, work.__call__, lambda lease: work(lease)]


def test_lease_is_held_until_async_work_finishes(held: Any) -> None:
    for function in colours(Working(held)):
        assert held.run(function) in ("busy", "capacity-unavailable")


def test_run_works_inside_a_running_loop(held: Any) -> None:
    """As in a notebook."""

    async def main() -> list[str]:
        return [held.run(function) for function in colours(Working(held))]

    assert set(asyncio.run(main())) <= {"busy", "capacity-unavailable"}


def test_the_thread_keeps_its_loop(held: Any) -> None:
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    try:
        for function in colours(Working(held)):
            held.run(function)
        assert asyncio.get_event_loop() is loop
    finally:
        asyncio.set_event_loop(None)
        loop.close()
