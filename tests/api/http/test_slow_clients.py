"""Slow clients: the minimum read rate, and eviction when unread responses exceed their limit."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate_api.core import limits
from runstate_api.http.slow_clients import SlowClients
from tests.api.support.steady_loop import run_steadily


class Writing:
    """A transport with `left` unsent bytes."""

    def __init__(self, left: int) -> None:
        self.left, self.aborted = left, False

    def get_write_buffer_size(self) -> int:
        return self.left

    def abort(self) -> None:
        self.aborted = True


def enter(readers: SlowClients, left: int) -> tuple[Any, Writing]:
    connection: Any = object()
    transport: Any = Writing(left)
    readers.add(connection, transport)
    return connection, transport


def test_oldest_reader_is_evicted_when_too_much_is_unread() -> None:
    async def scenario() -> None:
        readers = SlowClients(bytes_max=1_000)
        (_, oldest), (quick, caught_up), (_, young) = (enter(readers, 300) for _ in range(3))
        readers.remove(quick)
        readers.remove(quick)
        _, new = enter(readers, 500)
        assert [one.aborted for one in (oldest, caught_up, young, new)] == [True, False, False, False]
        _, large = enter(readers, 2_000)
        assert [one.aborted for one in (young, new, large)] == [True, True, True]
        assert readers.bytes == 0

    run_steadily(scenario())


def test_reader_is_dropped_only_when_it_stops_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "READER_SECONDS", 0.05)

    async def scenario() -> None:
        readers = SlowClients(bytes_max=4 << 30)
        (_, reading), (_, asleep) = (enter(readers, 1 << 30) for _ in range(2))
        async with asyncio.timeout(HANG_SECONDS):
            while not asleep.aborted:
                reading.left -= limits.READER_BYTES
                await asyncio.sleep(0.01)
        assert not reading.aborted
        async with asyncio.timeout(HANG_SECONDS):
            while not reading.aborted:
                await asyncio.sleep(0.01)
        assert readers.bytes == 0

    run_steadily(scenario())
