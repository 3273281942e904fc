"""A pool (`permit` in the HTTP API) is a distributed semaphore, shared by all workers in a space.

When the pool is full, callers wait in a FIFO queue. The slots of a process that dies become free when its lease
expires.

Example:
    await rs.pools.ensure("browser", capacity=5)
    async with run.pool("browser") as lease:
        await render()
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypedDict, Unpack, cast, overload

from runstate._core.resources import resource_settings
from runstate._core.resources.lookup import OMITTED, Key, ResourceRef
from runstate._core.runtime.blocking import Blocking, blocking, run_call
from runstate._core.runtime.threads import invoke, is_async, resolve_awaitable, run_coroutine
from runstate._core.session.session import Space
from runstate._core.transport.encoding import quote_segment
from runstate._core.work.lease_guard import ContextStack
from runstate.errors import ConflictError
from runstate.limits.acquire import Acquisition, AsyncLease, BlockingLease, DefaultTimeout, release_in_background
from runstate.limits.slots import PoolSettings, PoolStatus, acquire_slots, pool_status

TIMEOUT_MS = DefaultTimeout(60_000)

if TYPE_CHECKING:

    class _AcquireOptions(TypedDict, total=False):
        units: int
        key: Key
        lease_seconds: int | None
        wait: bool
        timeout_ms: float


class Full(TypedDict):
    """The result of `PoolRef.try_acquire` when too few slots are free, or other clients are already waiting."""

    kind: Literal["capacity-unavailable"]


class Acquired(TypedDict):
    """The result of `PoolRef.try_acquire` when the slots were acquired."""

    kind: Literal["acquired"]
    lease: PoolLease


class BlockingAcquired(TypedDict):
    """Blocking version of `Acquired`."""

    kind: Literal["acquired"]
    lease: BlockingPoolLease


class PoolsAPI:
    """Creates, updates and deletes the pools of a space. Available as `rs.pools`."""

    def __init__(self, space: Space) -> None:
        self._space = space

    async def ensure(self, name: str, *, capacity: int) -> PoolSettings:
        """Create a pool if it does not exist, and return its settings. An existing pool is never changed.

        Args:
            name: The pool's name, unique in the space.
            capacity: The number of slots.

        Raises:
            ConflictError: The pool exists with a different capacity.
            AuthError: The pool does not exist, and the API key lacks the `resource_config` permission.
        """
        return await run_call(_ensure(self._space, name, capacity))

    async def update(self, name: str, *, capacity: int) -> PoolSettings:
        """Change the number of slots for all workers at once, and return the pool's settings.

        Current holders keep their slots. Requires the `resource_config` permission.

        Raises:
            NotFoundError: The pool does not exist.
        """
        return await run_call(_update(self._space, name, capacity))

    async def delete(self, name: str) -> None:
        """Delete a pool. Requires the `resource_config` permission.

        Raises:
            ConflictError: A client holds or waits for slots, or a queue or an unfinished job requires the pool.
            NotFoundError: The pool does not exist.
        """
        await run_call(resource_settings.delete(self._space, "permits", name))


async def _ensure(space: Space, name: str, capacity: int) -> PoolSettings:
    reply = await space.request("PUT", f"/permits/by-name/{quote_segment(name)}", {"units": capacity})
    return cast(PoolSettings, reply.body)


async def _update(space: Space, name: str, capacity: int) -> PoolSettings:
    return cast(PoolSettings, await resource_settings.update(space, "permits", name, units=capacity))


class PoolRef:
    """A handle for using a pool from one run. Returned by `run.pool(name)`.

    As an async context manager, it waits for one slot and releases it at the end of the block.
    """

    _identified_by = ("scope_id", "_pool")

    def __init__(self, space: Space, scope_id: str, pool: ResourceRef) -> None:
        self._space = space
        self._pool = pool
        self._entered = ContextStack[PoolLease]()
        self.scope_id = scope_id

    async def acquire(
        self,
        *,
        units: int = 1,
        key: Key = OMITTED,
        lease_seconds: int | None = None,
        wait: bool = True,
        timeout_ms: float = TIMEOUT_MS,
    ) -> PoolLease:
        """Acquire slots. The client renews the lease in the background until it is released.

        Args:
            units: The number of slots, which are acquired atomically.
            key: Selects a separate pool with the same capacity, such as for one tenant.
            lease_seconds: The lease duration, from 1 to 3600. If this process dies, the slots become free when the
                lease expires. By default, it is 30 seconds, or two minutes while the cluster is slow.
            wait: Whether to join the pool's FIFO wait queue if the slots are not available.
            timeout_ms: The maximum time to wait, in milliseconds.

        Raises:
            ConflictError: The slots are not available and `wait` is false (code `CAPACITY_UNAVAILABLE`).
            TimeoutError: The slots did not become available within `timeout_ms`.
            ValidationError: `units` exceeds the pool's capacity.
            NotFoundError: The pool does not exist.
            StoppedError: The run has ended.
        """
        call = _acquire(self._space, self.scope_id, self._pool.with_key(key), units, lease_seconds, wait, timeout_ms)
        return PoolLease(await run_call(call, release_in_background))

    async def try_acquire(
        self, *, units: int = 1, key: Key = OMITTED, lease_seconds: int | None = None
    ) -> Acquired | Full:
        """Acquire slots if they are available now. The arguments are those of `acquire`.

        Returns:
            `{"kind": "acquired", "lease": lease}` or `{"kind": "capacity-unavailable"}`.
        """
        try:
            lease = await self.acquire(units=units, key=key, lease_seconds=lease_seconds, wait=False)
        except ConflictError as error:
            if error.code != "CAPACITY_UNAVAILABLE":
                raise
            return {"kind": "capacity-unavailable"}
        return {"kind": "acquired", "lease": lease}

    @overload
    async def run[T](self, fn: Callable[[PoolLease], Awaitable[T]], **options: Unpack[_AcquireOptions]) -> T: ...

    @overload
    async def run[T](self, fn: Callable[[PoolLease], T], **options: Unpack[_AcquireOptions]) -> T: ...

    async def run(
        self,
        fn: Callable[[PoolLease], Any],
        *,
        units: int = 1,
        key: Key = OMITTED,
        lease_seconds: int | None = None,
        wait: bool = True,
        timeout_ms: float = TIMEOUT_MS,
    ) -> Any:
        """Call `fn(lease)` while holding slots, and return its result.

        A synchronous function runs in a thread. The other arguments and errors are those of `acquire`. Exceptions from
        `fn` propagate.

        Raises:
            LeaseLostError: The lease was lost during the call. An async function is cancelled. A synchronous one must
                check `lease.signal`.
        """
        async with await self.acquire(
            units=units, key=key, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms
        ) as lease:
            return await invoke(fn, lease)

    async def status(self, *, key: Key = OMITTED) -> PoolStatus:
        """Return the pool's capacity, usage and current holders, or those of one `key`."""
        return await run_call(_status(self._space, self._pool.with_key(key)))

    async def __aenter__(self) -> PoolLease:
        return await self._entered.push(await self.acquire()).__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._entered.pop().__aexit__(kind, error, traceback)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._space, self.scope_id, self._pool)


async def _acquire(
    space: Space, scope_id: str, pool: ResourceRef, units: int, lease_seconds: int | None, wait: bool, timeout_ms: float
) -> Acquisition:
    return await pool.use(
        space,
        lambda found: acquire_slots(
            space, scope_id, found, units, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms
        ),
    )


async def _status(space: Space, pool: ResourceRef) -> PoolStatus:
    return await pool.use(space, lambda found: pool_status(space, found))


class PoolLease(AsyncLease):
    """The lease on acquired slots.

    Attributes:
        grant_id: The ID of the grant, as listed in the pool's status.
        units: The number of slots held.
    """

    def __init__(self, acquisition: Acquisition) -> None:
        super().__init__(acquisition)
        self.grant_id: str = acquisition.response["grantId"]
        self.units: int = acquisition.response["units"]


class BlockingPoolsAPI(Blocking[PoolsAPI]):
    """Blocking version of `PoolsAPI`."""

    ensure = blocking(PoolsAPI.ensure)
    update = blocking(PoolsAPI.update)
    delete = blocking(PoolsAPI.delete)


class BlockingPoolLease(BlockingLease):
    """Blocking version of `PoolLease`."""

    def __init__(self, acquisition: Acquisition) -> None:
        super().__init__(acquisition)
        self.grant_id: str = acquisition.response["grantId"]
        self.units: int = acquisition.response["units"]


def _blocking_lease(lease: PoolLease) -> BlockingPoolLease:
    return BlockingPoolLease(lease._acquisition)


def _blocking_attempt(attempt: Acquired | Full) -> BlockingAcquired | Full:
    if attempt["kind"] != "acquired":
        return attempt
    return {"kind": "acquired", "lease": _blocking_lease(attempt["lease"])}


class BlockingPoolRef(Blocking[PoolRef]):
    """Blocking version of `PoolRef`. As a context manager, it waits for one slot."""

    scope_id: str

    def __init__(self, handle: PoolRef) -> None:
        super().__init__(handle)
        self._entered = ContextStack[BlockingPoolLease]()

    acquire = blocking(PoolRef.acquire, _blocking_lease)
    try_acquire = blocking(PoolRef.try_acquire, _blocking_attempt)
    status = blocking(PoolRef.status)

    def run[T](
        self,
        fn: Callable[[BlockingPoolLease], T],
        *,
        units: int = 1,
        key: Key = OMITTED,
        lease_seconds: int | None = None,
        wait: bool = True,
        timeout_ms: float = TIMEOUT_MS,
    ) -> T:
        """Call `fn(lease)` in this thread while holding slots, and return its result.

        An async function runs on a new event loop, as with `PoolRef.run`. The other arguments and errors are those of
        `acquire`. Exceptions from `fn` propagate.

        Raises:
            LeaseLostError: The lease was lost before `fn` returned.
        """
        if is_async(fn):
            function = cast(Callable[[Any], Awaitable[T]], fn)
            running = self._handle.run(
                function, units=units, key=key, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms
            )
            return run_coroutine(running)
        with self.acquire(units=units, key=key, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms) as lease:
            return cast(T, resolve_awaitable(fn(lease)))

    def __enter__(self) -> BlockingPoolLease:
        return self._entered.push(self.acquire()).__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._entered.pop().__exit__(kind, error, traceback)
