"""Pools: slots that are held while work runs, so many at once for all workers of a space.

    await rs.pools.ensure("browser", capacity=5)
    async with run.pool("browser") as lease:
        await render()

Who finds a pool full stands in its line, first come, first served. The slots of a process that dies come back when its
lease lapses.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, Literal, TypedDict, TypeVar, cast, overload

from runstate._operations.acquire import LEASE_SECONDS, Acquisition, AsyncLease, BlockingLease, release_in_background
from runstate._operations.lease_guard import ContextStack, invoke, is_async
from runstate._operations.lookup import ResourceRef
from runstate._operations.pools import PoolSettings, PoolStatus, acquire_slots, ensure_pool, pool_status
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.sync_bridge import resolve_awaitable, run_coroutine
from runstate._session.session import Space
from runstate.errors import ConflictError

T = TypeVar("T")

TIMEOUT_MS = 60_000


class Full(TypedDict):
    """As many slots are not free, or others wait for some."""

    kind: Literal["capacity-unavailable"]


class Acquired(TypedDict):
    """The slots are ours."""

    kind: Literal["acquired"]
    lease: PoolLease


class BlockingAcquired(TypedDict):
    """The slots are ours."""

    kind: Literal["acquired"]
    lease: BlockingPoolLease


# ---------------------------------------------------------------------- for asynchronous code


class PoolsAPI:
    """The pools of a space, for asynchronous code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def ensure(self, name: str, *, capacity: int) -> PoolSettings:
        """Create a pool of so many slots, or check that the one of that name has as many.

        Raises ConflictError, which says what differs. Only creating one needs a key that may configure resources.
        """
        return await run_async(ensure_pool(self._space, name, capacity))


class PoolLease(AsyncLease):
    """Slots that are held, for asynchronous code."""

    def __init__(self, held: Acquisition) -> None:
        super().__init__(held)
        self.grant_id: str = held.response["grantId"]
        self.units: int = held.response["units"]


class PoolRef:
    """A pool as one run uses it, for asynchronous code. `async with` it is `acquire()`."""

    def __init__(self, space: Space, scope_id: str, pool: ResourceRef) -> None:
        self._space = space
        self._pool = pool
        self._entered = ContextStack[PoolLease]()
        self.scope_id = scope_id

    async def acquire(
        self,
        *,
        units: int = 1,
        lease_seconds: int = LEASE_SECONDS,
        wait: bool = True,
        timeout_ms: float = TIMEOUT_MS,
    ) -> PoolLease:
        """Hold slots, all `units` of them or none.

        lease_seconds: 1 to 3600, after which they are free if this process dies; renewed until they are released.
        wait: stand in the pool's line, for at most timeout_ms.
        Raises ConflictError (code CAPACITY_UNAVAILABLE) when they are not free, WaitTimeoutError when the wait runs
        out, ValidationError for more units than the pool has, NotFoundError when there is no such pool.
        """
        call = acquire_slots(
            self._space,
            self.scope_id,
            self._pool,
            units,
            lease_seconds=lease_seconds,
            wait=wait,
            timeout_ms=timeout_ms,
        )
        return PoolLease(await run_async(call, release_in_background))

    async def try_acquire(self, *, units: int = 1, lease_seconds: int = LEASE_SECONDS) -> Acquired | Full:
        """As `acquire` without waiting, but that they are not free is a result: `{"kind": "capacity-unavailable"}`."""
        try:
            lease = await self.acquire(units=units, lease_seconds=lease_seconds, wait=False)
        except ConflictError as error:
            if error.code != "CAPACITY_UNAVAILABLE":
                raise
            return {"kind": "capacity-unavailable"}
        return {"kind": "acquired", "lease": lease}

    @overload
    async def run(
        self,
        fn: Callable[[PoolLease], Awaitable[T]],
        *,
        units: int = ...,
        lease_seconds: int = ...,
        wait: bool = ...,
        timeout_ms: float = ...,
    ) -> T: ...

    @overload
    async def run(
        self,
        fn: Callable[[PoolLease], T],
        *,
        units: int = ...,
        lease_seconds: int = ...,
        wait: bool = ...,
        timeout_ms: float = ...,
    ) -> T: ...

    async def run(
        self,
        fn: Callable[[PoolLease], Any],
        *,
        units: int = 1,
        lease_seconds: int = LEASE_SECONDS,
        wait: bool = True,
        timeout_ms: float = TIMEOUT_MS,
    ) -> Any:
        """Hold slots while `fn(lease)` runs, and give what it returns. A plain function runs in a thread.

        Raises as `acquire` does, what `fn` raises, and LeaseLostError when the slots are lost: `fn` is cancelled then,
        and a plain function sees `lease.signal`.
        """
        async with await self.acquire(
            units=units, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms
        ) as lease:
            return await invoke(fn, lease)

    async def status(self) -> PoolStatus:
        """The pool as it is now, and who holds its slots."""
        return await run_async(pool_status(self._space, self._pool))

    async def __aenter__(self) -> PoolLease:
        return await self._entered.push(await self.acquire()).__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._entered.pop().__aexit__(kind, error, traceback)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.scope_id, self._pool)


# ---------------------------------------------------------------------- for blocking code


class BlockingPoolsAPI:
    """The pools of a space, for blocking code."""

    def __init__(self, space: Space) -> None:
        self._space = space

    def ensure(self, name: str, *, capacity: int) -> PoolSettings:
        """As `PoolsAPI.ensure`."""
        return run_sync(ensure_pool(self._space, name, capacity))


class BlockingPoolLease(BlockingLease):
    """Slots that are held, for blocking code."""

    def __init__(self, held: Acquisition) -> None:
        super().__init__(held)
        self.grant_id: str = held.response["grantId"]
        self.units: int = held.response["units"]


class BlockingPoolRef:
    """A pool as one run uses it, for blocking code. `with` it is `acquire()`."""

    def __init__(self, space: Space, scope_id: str, pool: ResourceRef) -> None:
        self._space = space
        self._pool = pool
        self._entered = ContextStack[BlockingPoolLease]()
        self.scope_id = scope_id

    def acquire(
        self,
        *,
        units: int = 1,
        lease_seconds: int = LEASE_SECONDS,
        wait: bool = True,
        timeout_ms: float = TIMEOUT_MS,
    ) -> BlockingPoolLease:
        """As `PoolRef.acquire`."""
        call = acquire_slots(
            self._space,
            self.scope_id,
            self._pool,
            units,
            lease_seconds=lease_seconds,
            wait=wait,
            timeout_ms=timeout_ms,
        )
        return BlockingPoolLease(run_sync(call, release_in_background))

    def try_acquire(self, *, units: int = 1, lease_seconds: int = LEASE_SECONDS) -> BlockingAcquired | Full:
        """As `PoolRef.try_acquire`."""
        try:
            lease = self.acquire(units=units, lease_seconds=lease_seconds, wait=False)
        except ConflictError as error:
            if error.code != "CAPACITY_UNAVAILABLE":
                raise
            return {"kind": "capacity-unavailable"}
        return {"kind": "acquired", "lease": lease}

    def run(
        self,
        fn: Callable[[BlockingPoolLease], T],
        *,
        units: int = 1,
        lease_seconds: int = LEASE_SECONDS,
        wait: bool = True,
        timeout_ms: float = TIMEOUT_MS,
    ) -> T:
        """Hold slots while `fn(lease)` runs, in this thread, and give what it returns.

        Raises as `acquire` does, what `fn` raises, and LeaseLostError when it returns after the slots were lost. An
        `async def` function runs in a loop of its own, as with `PoolRef.run`, and its result is given.
        """
        if is_async(fn):
            ref, function = PoolRef(self._space, self.scope_id, self._pool), cast(Callable[[Any], Awaitable[T]], fn)
            running = ref.run(function, units=units, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms)
            return run_coroutine(running)
        with self.acquire(units=units, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms) as lease:
            return cast(T, resolve_awaitable(fn(lease)))

    def status(self) -> PoolStatus:
        """As `PoolRef.status`."""
        return run_sync(pool_status(self._space, self._pool))

    def __enter__(self) -> BlockingPoolLease:
        return self._entered.push(self.acquire()).__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._entered.pop().__exit__(kind, error, traceback)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.scope_id, self._pool)
