"""Barriers of a run: everybody who has arrived goes on together, once as many are there as the barrier is for.

    barrier = await run.barriers.create(target=3)
    there = await barrier.arrive(key="worker-1")
    await barrier.wait(epoch=there["epoch"])

Each arrival has a key, and counts once. A released barrier can be reset for the next meeting, its next epoch.
"""

from __future__ import annotations

import asyncio
from typing import TypedDict, cast

from runstate._operations.barriers import Barrier, arrive, create_barrier, wait_released
from runstate._runtime.loop import run_async, run_sync
from runstate._session.session import Space
from runstate._transport.retrying import drop_none, quote_segment

TIMEOUT_MS = 60_000


class _BarrierFields(TypedDict):
    id: str
    scopeId: str
    target: int
    arrived: int
    epoch: int
    state: str


class BarrierStatus(_BarrierFields, total=False):
    """arrived: of target, in the present epoch; the first one is 1. state: OPEN, RELEASED, or CANCELLED by the end of
    the run."""

    name: str


class _Handle:
    """What both colours of a barrier do. id: opaque."""

    def __init__(self, space: Space, barrier_id: str) -> None:
        self._space = space
        self.id = barrier_id

    async def _arrive(self, key: str, epoch: int | None) -> BarrierStatus:
        return _as_status(await arrive(self._space, self.id, key, epoch))

    async def _wait(self, timeout_ms: float, epoch: int | None) -> BarrierStatus:
        until = asyncio.get_running_loop().time() + timeout_ms / 1000
        return _as_status(await wait_released(self._space, self.id, epoch, until))

    async def _fetch_status(self) -> BarrierStatus:
        return _as_status((await self._space.request("GET", f"/barriers/{quote_segment(self.id)}")).body)

    async def _reset(self, epoch: int | None) -> BarrierStatus:
        path = f"/barriers/{quote_segment(self.id)}/reset"
        return _as_status((await self._space.request("POST", path, drop_none(epoch=epoch))).body)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


def _as_status(barrier: Barrier) -> BarrierStatus:
    return cast(BarrierStatus, barrier)


class BarrierHandle(_Handle):
    """One barrier, for asynchronous code."""

    async def arrive(self, *, key: str, epoch: int | None = None) -> BarrierStatus:
        """Be there. key: who has arrived; again with the same one counts no second time.

        epoch: the meeting that it is for; the present one by default.
        Raises ConflictError, code BARRIER_RELEASED, when the others have gone on, and BarrierCancelledError.
        """
        return await run_async(self._arrive(key, epoch))

    async def wait(self, *, timeout_ms: float = TIMEOUT_MS, epoch: int | None = None) -> BarrierStatus:
        """Wait until all have arrived.

        epoch: in the meeting that `arrive` told of, which may be over by now; by default in the present one.
        Raises WaitTimeoutError, and BarrierCancelledError when the run ends before.
        """
        return await run_async(self._wait(timeout_ms, epoch))

    async def status(self) -> BarrierStatus:
        """The barrier as it is now."""
        return await run_async(self._fetch_status())

    async def reset(self, *, epoch: int | None = None) -> BarrierStatus:
        """Begin the next meeting, with nobody there. epoch: the one to end; with it, only the first call does.

        Raises ConflictError while the barrier is open.
        """
        return await run_async(self._reset(epoch))


class BlockingBarrierHandle(_Handle):
    """One barrier, for blocking code."""

    def arrive(self, *, key: str, epoch: int | None = None) -> BarrierStatus:
        """As `BarrierHandle.arrive`."""
        return run_sync(self._arrive(key, epoch))

    def wait(self, *, timeout_ms: float = TIMEOUT_MS, epoch: int | None = None) -> BarrierStatus:
        """As `BarrierHandle.wait`."""
        return run_sync(self._wait(timeout_ms, epoch))

    def status(self) -> BarrierStatus:
        """As `BarrierHandle.status`."""
        return run_sync(self._fetch_status())

    def reset(self, *, epoch: int | None = None) -> BarrierStatus:
        """As `BarrierHandle.reset`."""
        return run_sync(self._reset(epoch))


class BarriersAPI:
    """Makes and finds barriers of a run, for asynchronous code."""

    def __init__(self, space: Space, scope_id: str) -> None:
        self._space = space
        self.scope_id = scope_id

    async def create(self, *, target: int, name: str | None = None) -> BarrierHandle:
        """A barrier for so many. name: unique in the run; who comes later gets the barrier that there is."""
        barrier = await run_async(create_barrier(self._space, self.scope_id, name, target))
        return BarrierHandle(self._space, barrier["id"])

    def get(self, barrier_id: str) -> BarrierHandle:
        """The barrier of that id. Sends nothing."""
        return BarrierHandle(self._space, barrier_id)


class BlockingBarriersAPI:
    """Makes and finds barriers of a run, for blocking code."""

    def __init__(self, space: Space, scope_id: str) -> None:
        self._space = space
        self.scope_id = scope_id

    def create(self, *, target: int, name: str | None = None) -> BlockingBarrierHandle:
        """As `BarriersAPI.create`."""
        barrier = run_sync(create_barrier(self._space, self.scope_id, name, target))
        return BlockingBarrierHandle(self._space, barrier["id"])

    def get(self, barrier_id: str) -> BlockingBarrierHandle:
        """As `BarriersAPI.get`."""
        return BlockingBarrierHandle(self._space, barrier_id)
