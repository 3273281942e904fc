"""Verbs for shared capacity: `limit` and `take` use a quota (rate), and `slots` uses a pool (concurrency)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, overload

from runstate._operations.acquire import Acquisition, release_quietly
from runstate._operations.lookup import ResourceRef
from runstate._operations.pools import acquire_slots
from runstate._operations.quotas import quota_wait_queue, wait_and_take
from runstate._runtime.loop import run_async, run_sync
from runstate._transport.retrying import quote_segment
from runstate.errors import ConfigError
from runstate.keys import check_name
from runstate.signals import AnyOf
from runstate.units import Duration, Per, check_count, parse_duration, parse_per
from runstate.verbs.calls.blocks import BlockVerb, PerCall
from runstate.verbs.calls.hooks import CallHooks, StoredResult
from runstate.verbs.context import RunContext
from runstate.verbs.declarations import with_declared
from runstate.verbs.once import lease_seconds
from runstate.verbs.runs import Run, Verbs
from runstate.verbs.wrapper import F, check_callable, wrap_function

Units = int | Callable[..., int]

TIMEOUT_SECONDS = 60.0


def quota_settings(most: int | None, per: Per | None) -> dict[str, int]:
    """Return the request fields that declare a quota, or {} to look one up. Raises ConfigError."""
    if most is None and per is None:
        return {}
    if most is None or per is None:
        raise ConfigError('declaring a limit requires both max and per, such as max=60, per="minute"')
    return {"unitsLimit": check_count(most, "max"), "windowSeconds": parse_per(per)}


class Limit(BlockVerb[RunContext]):
    """A decorator and context manager that takes units from a quota. Returned by `Runstate.limit`."""

    def __init__(
        self,
        run: Run,
        name: str,
        units: Units | None,
        timeout: Duration | None,
        most: int | None = None,
        per: Per | None = None,
    ) -> None:
        """Validate the arguments of `limit` or `take`. Raises ConfigError."""
        super().__init__(run)
        self._timeout_ms = 1000 * (TIMEOUT_SECONDS if timeout is None else parse_duration(timeout, "timeout"))
        self._units = PerCall(1 if units is None else units, "units", check_count)
        self.name = check_name(name, "limit")
        self._settings = quota_settings(most, per)

    async def take(self, units: int) -> None:
        """Wait for the units and take them. Runs on the private loop."""
        space, run = self._run.space, await self._run.join()

        async def take(quota: Mapping[str, Any]) -> None:
            path = f"/allowances/{quote_segment(quota['id'])}"
            await wait_and_take(quota_wait_queue(space, f"limit {self.name!r}", path, run.id), units, self._timeout_ms)

        await with_declared(space, "allowances", self.name, self._settings, take)

    def __call__(self, function: F) -> F:
        """Wrap a function so that each call first takes the units."""
        if not callable(function):
            raise ConfigError(f"limit: expected a function, not {function!r:.80}; to take units directly, call take()")

        def make(args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallHooks:
            return _LimitHooks(self._run, self, self._units.for_call(args, kwargs))

        return wrap_function(self._run, function, make, before=True)

    def _block_hooks(self) -> CallHooks:
        return _LimitHooks(self._run, self, self._units.for_block())


class _LimitHooks(CallHooks):
    """Takes quota units before one call or block."""

    def __init__(self, run: Run, limit: Limit, units: int) -> None:
        self._run = run
        self._limit = limit
        self._units = units

    async def begin(self) -> StoredResult | None:
        self.context = await self._run.context()
        await self._limit.take(self._units)
        return None


def pool_settings(most: int | None) -> dict[str, int]:
    """Return the request fields that declare a pool, or {} to look one up. Raises ConfigError."""
    return {} if most is None else {"units": check_count(most, "max")}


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
        timeout: Duration | None = None,
        lease: Duration | None = None,
    ) -> None:
        """Validate the arguments of `Runstate.slots`. Raises ConfigError."""
        super().__init__(run)
        self.name = check_name(name, "slots")
        self._settings = pool_settings(most)
        self._units = PerCall(1 if units is None else units, "units", check_count)
        self._timeout_ms = 1000 * (TIMEOUT_SECONDS if timeout is None else parse_duration(timeout, "timeout"))
        self._lease_seconds = lease_seconds(lease)

    async def acquire(self, units: int) -> Acquisition:
        """Wait for the slots and acquire them. Runs on the private loop."""
        space, run = self._run.space, await self._run.join()

        async def acquire(pool: Mapping[str, Any]) -> Acquisition:
            return await acquire_slots(
                space,
                run.id,
                ResourceRef("permits", self.name, pool["id"]),
                units,
                lease_seconds=self._lease_seconds,
                wait=True,
                timeout_ms=self._timeout_ms,
            )

        return await with_declared(space, "permits", self.name, self._settings, acquire)

    def __call__(self, function: F) -> F:
        """Wrap a function so that each call holds the slots."""
        check_callable(function, "slots")

        def make(args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallHooks:
            return _SlotHooks(self._run, self, self._units.for_call(args, kwargs))

        return wrap_function(self._run, function, make)

    def _block_hooks(self) -> CallHooks:
        return _SlotHooks(self._run, self, self._units.for_block())


class _SlotHooks(CallHooks):
    """Holds pool slots for the duration of one call, stream or block."""

    covers_streams = True
    _acquisition: Acquisition

    def __init__(self, run: Run, slots: Slots, units: int) -> None:
        self._run = run
        self._slots = slots
        self._units = units

    async def begin(self) -> StoredResult | None:
        outer = await self._run.context()
        self._acquisition = await self._slots.acquire(self._units)
        self.lease = self._acquisition.lease
        self.context = replace(outer, signal=AnyOf([self.lease.signal, outer.signal]))
        return None

    async def end(self, value: Any) -> Any:
        await release_quietly(self._acquisition)
        return value

    async def fail(self, error: BaseException) -> None:
        await release_quietly(self._acquisition)


class CapacityVerbs(Verbs):
    """Mixin that adds `limit`, `take` and `slots` to `Runstate`."""

    @overload
    def limit(
        self,
        name: str,
        fn: F,
        *,
        max: int | None = ...,
        per: Per | None = ...,
        units: Units | None = ...,
        timeout: Duration | None = ...,
    ) -> F: ...

    @overload
    def limit(
        self,
        name: str,
        fn: None = None,
        *,
        max: int | None = ...,
        per: Per | None = ...,
        units: Units | None = ...,
        timeout: Duration | None = ...,
    ) -> Limit: ...

    def limit(
        self,
        name: str,
        fn: Callable[..., Any] | None = None,
        *,
        max: int | None = None,
        per: Per | None = None,
        units: Units | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Rate-limit work across all workers, by taking units from a shared quota before each call or block.

        When the quota is exhausted, calls wait in a FIFO queue. Units are never refunded. As a context manager (`with`
        or `async with`), it yields the `RunContext` of the block.

        Args:
            name: The quota's name. All runs in the space share the quota.
            fn: The function to wrap, synchronous or async. Omit it to get a decorator or context manager.
            max: The number of units per window. With `per`, creates the quota if it does not exist. If both are
                omitted, the quota must exist.
            per: The window: `"second"`, `"minute"`, `"hour"`, `"day"`, or a duration in whole seconds of up to a day,
                such as `"10s"`.
            units: The number of units that each call takes, or a function that computes it from the call's
                arguments. Defaults to 1.
            timeout: The maximum wait for each call, in seconds or as a string such as `"5m"`. Defaults to 60 seconds.

        Raises:
            ConfigError: An argument is invalid, or only one of `max` and `per` is given.
            TimeoutError: At call time, the units were not granted within `timeout`. The function does not run.
            ConflictError: At call time, the quota exists and never had this `max` and `per`. See `setup` to change it.
            NotFoundError: At call time, the quota does not exist and was not declared.

        Example:
            @runstate.limit("search", max=60, per="minute")
            def search(query: str) -> list: ...

            with runstate.limit("search", units=2):
                ...
        """
        limit = Limit(self._run, name, units, timeout, max, per)
        return limit if fn is None else limit(fn)

    def take(self, name: str, *, units: int | None = None, timeout: Duration | None = None) -> None:
        """Take units from an existing quota, waiting in its FIFO queue if necessary.

        Args:
            name: The quota's name.
            units: The number of units. Defaults to 1.
            timeout: The maximum wait, in seconds or as a string such as `"5m"`. Defaults to 60 seconds.

        Raises:
            TimeoutError: The units were not granted within `timeout`.
            NotFoundError: The quota does not exist. Declare it with `setup` or `limit`.
        """
        count = check_count(1 if units is None else units, "units")
        limit = Limit(self._run, name, count, timeout)
        with self._run.monitor():
            run_sync(limit.take(count))

    async def atake(self, name: str, *, units: int | None = None, timeout: Duration | None = None) -> None:
        """Async version of `take`."""
        count = check_count(1 if units is None else units, "units")
        limit = Limit(self._run, name, count, timeout)
        with self._run.monitor():
            await run_async(limit.take(count))

    @overload
    def slots(
        self,
        name: str,
        fn: F,
        *,
        max: int | None = ...,
        units: Units | None = ...,
        timeout: Duration | None = ...,
        lease: Duration | None = ...,
    ) -> F: ...

    @overload
    def slots(
        self,
        name: str,
        fn: None = None,
        *,
        max: int | None = ...,
        units: Units | None = ...,
        timeout: Duration | None = ...,
        lease: Duration | None = ...,
    ) -> Slots: ...

    def slots(
        self,
        name: str,
        fn: Callable[..., Any] | None = None,
        *,
        max: int | None = None,
        units: Units | None = None,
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
            timeout: The maximum wait for each call, in seconds or as a string such as `"5m"`. Defaults to 60 seconds.
            lease: How long the slots stay held if this process dies. Defaults to 30 seconds, and is clamped to between
                5 and 600 seconds.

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
        slots = Slots(self._run, name, max, units, timeout, lease)
        return slots if fn is None else slots(fn)
