"""A barrier blocks workers until a given number of them have arrived, and then releases them all.

Each arrival has a key and counts once. Resetting a released barrier opens it for another round, called an epoch.

Example:
    barrier = await run.barriers.create(target=3)
    status = await barrier.arrive(key="worker-1")
    await barrier.wait(epoch=status["epoch"])
"""

from __future__ import annotations

import asyncio
from typing import TypedDict, cast

from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate.runs.timing import arrive, create_barrier, wait_released

TIMEOUT_MS = 60_000


class _BarrierFields(TypedDict):
    id: str
    scopeId: str
    target: int
    arrived: int
    epoch: int
    state: str


class BarrierStatus(_BarrierFields, total=False):
    """The state of a barrier.

    Attributes:
        target: The number of arrivals that releases the barrier.
        arrived: The number of arrivals in the current epoch.
        epoch: The current round, starting at 1.
        state: `OPEN`, `RELEASED`, or `CANCELLED` if the run ended first.
        name: Present only if the barrier has a name.
    """

    name: str


class BarriersAPI:
    """Creates and looks up the barriers of a run. Available as `run.barriers`."""

    def __init__(self, space: Space, scope_id: str) -> None:
        self._space = space
        self.scope_id = scope_id

    async def create(self, *, target: int, name: str | None = None) -> BarrierHandle:
        """Create a barrier, or return the existing one with the same name.

        Args:
            target: The number of arrivals that releases the barrier, from 1 to 100,000.
            name: A name that is unique in the run. Without one, every call creates a new barrier.

        Raises:
            ConflictError: A barrier with this name exists with a different `target`.
        """
        barrier = await run_call(create_barrier(self._space, self.scope_id, name, target))
        return BarrierHandle(self._space, barrier["id"])

    def get(self, barrier_id: str) -> BarrierHandle:
        """Return a handle for the barrier with this ID, without sending a request."""
        return BarrierHandle(self._space, barrier_id)


class BarrierHandle:
    """A handle for one barrier.

    Attributes:
        id: The barrier's ID.
    """

    _identified_by = ("id",)

    def __init__(self, space: Space, barrier_id: str) -> None:
        self._space = space
        self.id = barrier_id

    async def arrive(self, *, key: str, epoch: int | None = None) -> BarrierStatus:
        """Record an arrival and return the barrier's status, without waiting for the release.

        Args:
            key: Identifies the participant. Arriving again with the same key does not count twice.
            epoch: The epoch to arrive in. Defaults to the current one.

        Raises:
            ConflictError: The barrier was already released (code `BARRIER_RELEASED`).
            BarrierCancelledError: The run has ended.
        """
        return cast(BarrierStatus, await run_call(arrive(self._space, self.id, key, epoch)))

    async def wait(self, *, timeout_ms: float = TIMEOUT_MS, epoch: int | None = None) -> BarrierStatus:
        """Wait until the barrier is released, and return its status.

        Args:
            timeout_ms: The maximum time to wait, in milliseconds.
            epoch: The epoch to wait for, as returned by `arrive`. If it has already ended, the call returns
                immediately. Defaults to the current epoch.

        Raises:
            TimeoutError: The barrier was not released within `timeout_ms`.
            BarrierCancelledError: The run ended before the release.
        """
        return await run_call(self._wait(timeout_ms, epoch))

    async def status(self) -> BarrierStatus:
        """Return the barrier's current status."""
        return await run_call(self._fetch_status())

    async def reset(self, *, epoch: int | None = None) -> BarrierStatus:
        """Reopen a released barrier in a new epoch with no arrivals, and return its status.

        Args:
            epoch: The epoch to end. If several workers pass the same epoch, only the first call resets the barrier.

        Raises:
            ConflictError: The barrier is still open.
        """
        return await run_call(self._reset(epoch))

    async def _wait(self, timeout_ms: float, epoch: int | None) -> BarrierStatus:
        until = asyncio.get_running_loop().time() + timeout_ms / 1000
        return cast(BarrierStatus, await wait_released(self._space, self.id, epoch, until))

    async def _fetch_status(self) -> BarrierStatus:
        return cast(BarrierStatus, (await self._space.request("GET", f"/barriers/{quote_segment(self.id)}")).body)

    async def _reset(self, epoch: int | None) -> BarrierStatus:
        path = f"/barriers/{quote_segment(self.id)}/reset"
        return cast(BarrierStatus, (await self._space.request("POST", path, drop_none(epoch=epoch))).body)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}>"


class BlockingBarrierHandle(Blocking[BarrierHandle]):
    """Blocking version of `BarrierHandle`."""

    id: str

    arrive = blocking(BarrierHandle.arrive)
    wait = blocking(BarrierHandle.wait)
    status = blocking(BarrierHandle.status)
    reset = blocking(BarrierHandle.reset)


class BlockingBarriersAPI(Blocking[BarriersAPI]):
    """Blocking version of `BarriersAPI`."""

    scope_id: str

    create = blocking(BarriersAPI.create, BlockingBarrierHandle)
    get = blocking(BarriersAPI.get, BlockingBarrierHandle)
