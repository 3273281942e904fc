"""The `slots` verb, which holds slots of a pool during each call or block, and the requests that pool handles share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypedDict, Unpack, cast, overload

from runstate._core.identity.keys import check_name
from runstate._core.resources.declarations import Declaration, lease_seconds
from runstate._core.resources.lookup import OMITTED, KeyCount, ResourceRef, parse_key
from runstate._core.runtime.signals import AnyOf
from runstate._core.session.lease import Lease
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.work.context import RunContext
from runstate._core.work.job_context import waiter_fields
from runstate.config.units import Duration, check_count
from runstate.limits.acquire import (
    AcquireRequest,
    Acquisition,
    Identity,
    acquire,
    is_overdue,
    record_grant,
    release_quietly,
)
from runstate.limits.calls.blocks import BlockVerb, CallKey, PerCall, Units, timeout_ms
from runstate.limits.calls.hooks import CallHooks, StackableHooks
from runstate.limits.calls.stacks import Layer
from runstate.limits.calls.wrapper import F, check_callable, wrap_function
from runstate.runs.run import Run, Verbs

if TYPE_CHECKING:

    class _SlotsOptions(TypedDict, total=False):
        max: int | None
        units: Units | None
        key: CallKey
        timeout: Duration | None
        lease: Duration | None


class SlotsVerbs(Verbs):
    """Mixin that adds `slots` to `Runstate`."""

    @overload
    def slots(self, name: str, fn: F, **options: Unpack[_SlotsOptions]) -> F: ...

    @overload
    def slots(self, name: str, fn: None = None, **options: Unpack[_SlotsOptions]) -> Slots: ...

    def slots(
        self,
        name: str,
        fn: Callable[..., Any] | None = None,
        *,
        max: int | None = None,
        units: Units | None = None,
        key: CallKey = OMITTED,
        timeout: Duration | None = None,
        lease: Duration | None = None,
    ) -> Any:
        """Limit concurrency across all workers, by holding slots of a shared pool during a call or a block.

        When the pool is full, callers wait in a FIFO queue. As a context manager (`with` or `async with`), it yields
        the `RunContext` of the block. A generator, or a stream that the function returns, holds the slots until it is
        exhausted or closed.

        Args:
            name: The pool's name. All runs in the space share the pool.
            fn: The function to wrap, synchronous or async. Omit it to get a decorator or context manager.
            max: The pool's capacity. Creates the pool if it does not exist. If omitted, the pool must exist.
            units: The number of slots that each call holds, or a function that computes it from the call's
                arguments. Defaults to 1.
            key: Gives each tenant, host or model its own `max` slots: a string, integer or UUID, or a function that
                computes one from the call's arguments. It cannot be `None`.
            timeout: The maximum wait for each call, in seconds or as a string such as `"5m"`. By default, it is 60
                seconds, or until a dead holder's stretched lease has expired.
            lease: How long the slots stay held if this process dies, clamped to between 5 and 600 seconds. By default,
                it is 30 seconds, or two minutes while the cluster is slow.

        Raises:
            ConfigError: An argument is invalid.
            TimeoutError: At call time, the slots did not become available within `timeout`.
            DeadlockError: At call time, the slots are held by work that waits for this call. It is also a
                `TimeoutError`.
            LeaseLostError: The lease was lost during a call. Async code is cancelled. Synchronous code must check
                `context().signal`.
            ConflictError: At call time, the pool exists and never had this `max`. See `setup` to change it.
            NotFoundError: At call time, the pool does not exist and `max` was omitted.

        Example:
            @runstate.slots("browser", max=5)
            def render(url: str) -> str: ...

            with runstate.slots("browser"):
                ...
        """
        slots = Slots(self._run, name, max, units, key, timeout, lease)
        return slots if fn is None else slots(fn)


class Slots(BlockVerb[RunContext]):
    """A decorator and context manager that holds slots of a pool. Returned by `Runstate.slots`.

    `with` and `async with` yield the `RunContext` of the block.
    """

    def __init__(
        self,
        run: Run,
        name: str,
        most: int | None = None,
        units: Units | None = None,
        key: CallKey = OMITTED,
        timeout: Duration | None = None,
        lease: Duration | None = None,
    ) -> None:
        """Validate the arguments of `Runstate.slots`. Raises ConfigError."""
        super().__init__(run)
        self.name = check_name(name, "slots")
        self.declaration = Declaration("permits", self.name, pool_settings(most))
        self.declaration.check_at_serve(run.space)
        self._units = PerCall(1 if units is None else units, "units", check_count)
        self._key = PerCall(key, "key", parse_key)
        self._timeout_ms = timeout_ms(timeout)
        self.lease_seconds = lease_seconds(lease)

    async def acquire(self, run: Run, units: int, key: str | None) -> Acquisition:
        """Wait for the slots and acquire them. Runs on the private loop."""
        space, run_id = run.space, (await run.join()).id

        async def acquire(pool: Mapping[str, Any]) -> Acquisition:
            return await acquire_slots(
                space,
                run_id,
                ResourceRef("permits", self.name, pool["id"], key),
                units,
                lease_seconds=self.lease_seconds,
                wait=True,
                timeout_ms=self._timeout_ms,
            )

        return await self.declaration.use(space, acquire)

    def __call__(self, function: F) -> F:
        """Wrap a function so that each call holds the slots."""
        check_callable(function, "slots")

        def make(run: Run, args: tuple[Any, ...], kwargs: dict[str, Any]) -> StackableHooks:
            return _SlotHooks(run, self, self._units.for_call(args, kwargs), self._key.for_call(args, kwargs))

        return wrap_function(self._run, function, Layer(make, self._units.is_callback or self._key.is_callback))

    def _block_hooks(self, run: Run) -> CallHooks:
        return _SlotHooks(run, self, self._units.for_block(), self._key.for_block())


def pool_settings(max: int | None = None) -> dict[str, int]:
    """Return the request fields that declare a pool, or {} to look one up. Raises ConfigError."""
    return {} if max is None else {"units": check_count(max, "max")}


class _SlotHooks(StackableHooks):
    """Holds pool slots for the duration of one call, stream or block."""

    covers_streams = True
    lease: Lease
    _acquisition: Acquisition

    def __init__(self, run: Run, slots: Slots, units: int, key: str | None) -> None:
        self._run = run
        self._slots = slots
        self.timeout_ms = slots._timeout_ms
        self._units = units
        self._key = key

    async def begin(self) -> None:
        outer = await self._run.context()
        self._acquisition = await self._slots.acquire(self._run, self._units, self._key)
        self.lease = self._acquisition.lease
        await self.start(outer)

    async def stage(self, space: Space, run_id: str) -> dict[str, Any] | None:
        if (pool := self._slots.declaration.cached(space)) is None:
            return None
        seconds = self._slots.lease_seconds
        return {"pool": drop_none(permitId=pool["id"], units=self._units, key=self._key, leaseSeconds=seconds)}

    def adopt(self, space: Space, granted: Mapping[str, Any], sent_at: float) -> Lease:
        pool = ResourceRef("permits", self._slots.name, key=self._key)
        grant = granted["pool"]
        self._acquisition = record_grant(
            space, f"pool {pool}", _locate(grant), self._slots.lease_seconds, grant, sent_at
        )
        self.lease = self._acquisition.lease
        return self.lease

    async def start(self, outer: RunContext) -> None:
        self.context = replace(outer, signal=AnyOf([self.lease.signal, outer.signal]))

    async def end(self, value: Any) -> None:
        await release_quietly(self._acquisition)

    async def fail(self, error: BaseException) -> None:
        await release_quietly(self._acquisition)


class PoolSettings(TypedDict):
    """The settings of a pool.

    Attributes:
        id: The pool's ID.
        name: The pool's name.
        units, unitsTotal: The number of slots. Both keys have the same value.
    """

    id: str
    name: str
    units: int
    unitsTotal: int


class Grant(TypedDict):
    """Pool slots that one worker holds.

    Attributes:
        id: The grant's ID.
        scopeId: The ID of the holder's run.
        holder: The worker's name.
        holderSession: The ID of the worker's client.
        units: The number of slots.
        generation: A number for fencing.
        acquiredAt, leaseExpiresAt: Timestamps in RFC 3339 format.
    """

    id: str
    scopeId: str
    holder: str
    holderSession: str
    units: int
    generation: int
    acquiredAt: str
    leaseExpiresAt: str


class PoolStatus(PoolSettings, KeyCount):
    """The settings and current usage of a pool.

    Attributes:
        unitsInUse: The number of slots held.
        unitsAvailable: The number of free slots.
        waiting: The length of the wait queue.
        grantCount: The number of grants.
        grants: Up to 10,000 grants, earliest expiry first.
        keys: The number of keys in recent use, if there are any. Only `waiting` includes them.
    """

    unitsInUse: int
    unitsAvailable: int
    waiting: int
    grantCount: int
    grants: list[Grant]


async def acquire_slots(
    space: Space,
    scope_id: str,
    pool: ResourceRef,
    units: int,
    *,
    lease_seconds: int | None,
    wait: bool,
    timeout_ms: float,
) -> Acquisition:
    """Acquire slots as described in `PoolRef.acquire`. Runs on the private loop."""
    path = await pool.path(space)

    async def list_holders() -> list[tuple[Identity, Mapping[str, Any]]]:
        rows = (await space.request("GET", path, query={"key": pool.key})).body["grants"]
        return [((row["id"], row["generation"]), row) for row in rows if row["scopeId"] == scope_id]

    async def is_blocked_by_overdue() -> bool:
        status = await pool_status(space, pool)
        now = await space.cluster_time()
        overdue = sum(grant["units"] for grant in status["grants"] if is_overdue(grant, now))
        return overdue > 0 and overdue + status["unitsAvailable"] >= units

    body = drop_none(scopeId=scope_id, units=units, key=pool.key)
    target = drop_none(permitId=path.rpartition("/")[2], units=units, key=pool.key)
    request = AcquireRequest(
        f"pool {pool}",
        f"{path}/acquire",
        body | waiter_fields(space),
        "CAPACITY_UNAVAILABLE",
        _locate,
        list_holders,
        target,
        is_blocked_by_overdue=is_blocked_by_overdue,
    )
    return await acquire(space, request, lease_seconds=lease_seconds, wait=wait, timeout_ms=timeout_ms)


def _locate(response: Mapping[str, Any]) -> tuple[str, Identity]:
    return f"/grants/{response['grantId']}", (response["grantId"], response["generation"])


async def pool_status(space: Space, pool: ResourceRef) -> PoolStatus:
    return cast(PoolStatus, (await space.request("GET", await pool.path(space), query={"key": pool.key})).body)
