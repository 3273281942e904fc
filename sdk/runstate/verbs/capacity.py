"""Verbs for shared capacity: `limit` and `take` use a quota (rate), and `slots` uses a pool (concurrency)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass, replace
from types import TracebackType
from typing import Any, overload

from runstate._operations.acquire import Acquisition, release_quietly
from runstate._operations.lease_guard import ContextStack
from runstate._operations.lookup import ResourceRef
from runstate._operations.pools import acquire_slots
from runstate._operations.quotas import quota_wait_queue, wait_and_take
from runstate._runtime.loop import run_async, run_sync
from runstate._transport.retrying import quote_segment
from runstate.errors import ConfigError
from runstate.keys import check_name
from runstate.signals import AnyOf
from runstate.units import Duration, Per, check_count, parse_duration, parse_per
from runstate.verbs.context import RunContext
from runstate.verbs.declarations import declare
from runstate.verbs.once import lease_seconds
from runstate.verbs.runs import Run, Verbs
from runstate.verbs.wrapper import (
    CallHooks,
    F,
    StoredResult,
    block_with_hooks,
    block_with_hooks_async,
    check_function,
    wrap_function,
)

TIMEOUT_SECONDS = 60.0


def quota_settings(most: int | None, per: Per | None) -> dict[str, int]:
    """Return the request fields that declare a quota, or {} to look one up. Raises ConfigError."""
    if most is None and per is None:
        return {}
    if most is None or per is None:
        raise ConfigError('declaring a limit requires both max and per, such as max=60, per="minute"')
    return {"unitsLimit": check_count(most, "max"), "windowSeconds": parse_per(per)}


@dataclass(frozen=True)
class Limit:
    """The validated arguments of `limit` or `take`."""

    run: Run
    name: str
    units: int
    timeout_seconds: float
    settings: dict[str, int]

    @classmethod
    def from_arguments(
        cls,
        run: Run,
        name: str,
        units: int | None,
        timeout: Duration | None,
        most: int | None = None,
        per: Per | None = None,
    ) -> Limit:
        """Validate the user's arguments and apply defaults. Raises ConfigError."""
        seconds = TIMEOUT_SECONDS if timeout is None else parse_duration(timeout, "timeout")
        count = check_count(1 if units is None else units, "units")
        return cls(run, check_name(name, "limit"), count, seconds, quota_settings(most, per))

    async def take(self) -> None:
        """Wait for the units and take them. Runs on the private loop."""
        space, run = self.run.space, await self.run.join()
        quota = await declare(space, "allowances", self.name, self.settings)
        wait_queue = quota_wait_queue(
            space, f"limit {self.name!r}", f"/allowances/{quote_segment(quota['id'])}", run.id
        )
        await wait_and_take(wait_queue, self.units, self.timeout_seconds * 1000)

    def wrap(self, function: F) -> F:
        """Wrap a function so that each call first takes the units."""
        if not callable(function):
            raise ConfigError(f"limit: expected a function, not {function!r:.80}; to take units directly, call take()")
        return wrap_function(self.run, function, lambda args, kwargs: _LimitHooks(self), before=True)


class _LimitHooks(CallHooks):
    """Takes quota units before one call."""

    def __init__(self, limit: Limit) -> None:
        self._limit = limit

    async def begin(self) -> StoredResult | None:
        self.context = await self._limit.run.context()
        await self._limit.take()
        return None


def pool_settings(most: int | None) -> dict[str, int]:
    """Return the request fields that declare a pool, or {} to look one up. Raises ConfigError."""
    return {} if most is None else {"units": check_count(most, "max")}


class Slots:
    """A decorator and context manager that holds slots of a pool. Returned by `Runstate.slots`.

    It wraps synchronous and async functions. `with` and `async with` yield the `RunContext` of the block.
    """

    def __init__(
        self,
        run: Run,
        name: str,
        most: int | None = None,
        units: int | None = None,
        timeout: Duration | None = None,
        lease: Duration | None = None,
    ) -> None:
        """Validate the arguments of `Runstate.slots`. Raises ConfigError."""
        self.name = check_name(name, "slots")
        self._run = run
        self._settings = pool_settings(most)
        self._units = check_count(1 if units is None else units, "units")
        self._timeout_ms = 1000 * (TIMEOUT_SECONDS if timeout is None else parse_duration(timeout, "timeout"))
        self._lease_seconds = lease_seconds(lease)
        self._blocks = ContextStack[AbstractContextManager[RunContext]]()
        self._async_blocks = ContextStack[AbstractAsyncContextManager[RunContext]]()

    async def acquire(self) -> Acquisition:
        """Wait for the slots and acquire them. Runs on the private loop."""
        space, run = self._run.space, await self._run.join()
        pool = await declare(space, "permits", self.name, self._settings)
        return await acquire_slots(
            space,
            run.id,
            ResourceRef("permits", self.name, pool["id"]),
            self._units,
            lease_seconds=self._lease_seconds,
            wait=True,
            timeout_ms=self._timeout_ms,
        )

    def __call__(self, function: F) -> F:
        """Wrap a function so that each call holds the slots."""
        check_function(function, "slots")
        return wrap_function(self._run, function, lambda args, kwargs: _SlotHooks(self._run, self))

    def __reduce__(self) -> tuple[Any, ...]:
        most, timeout = self._settings.get("units"), self._timeout_ms / 1000
        return type(self), (self._run, self.name, most, self._units, timeout, self._lease_seconds)

    def __enter__(self) -> RunContext:
        block = block_with_hooks(self._run, _SlotHooks(self._run, self))
        context = block.__enter__()
        self._blocks.push(block)
        return context

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._blocks.pop().__exit__(kind, error, traceback)

    async def __aenter__(self) -> RunContext:
        block = block_with_hooks_async(self._run, _SlotHooks(self._run, self))
        context = await block.__aenter__()
        self._async_blocks.push(block)
        return context

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._async_blocks.pop().__aexit__(kind, error, traceback)


class _SlotHooks(CallHooks):
    """Holds pool slots for the duration of one call or block."""

    _acquisition: Acquisition

    def __init__(self, run: Run, slots: Slots) -> None:
        self._run = run
        self._slots = slots

    async def begin(self) -> StoredResult | None:
        outer = await self._run.context()
        self._acquisition = await self._slots.acquire()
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
        units: int | None = ...,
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
        units: int | None = ...,
        timeout: Duration | None = ...,
    ) -> Callable[[F], F]: ...

    def limit(
        self,
        name: str,
        fn: Callable[..., Any] | None = None,
        *,
        max: int | None = None,
        per: Per | None = None,
        units: int | None = None,
        timeout: Duration | None = None,
    ) -> Any:
        """Rate-limit a function across all workers, by taking units from a shared quota before each call.

        When the quota is exhausted, calls wait in a FIFO queue. Units are never refunded.

        Args:
            name: The quota's name. All runs in the space share the quota.
            fn: The function to wrap, synchronous or async. Omit it to get a decorator.
            max: The number of units per window. With `per`, creates the quota if it does not exist. If both are
                omitted, the quota must exist.
            per: The window: `"second"`, `"minute"`, `"hour"`, `"day"`, or a duration in whole seconds of up to a day,
                such as `"10s"`.
            units: The number of units that each call takes. Defaults to 1.
            timeout: The maximum wait for each call, in seconds or as a string such as `"5m"`. Defaults to 60 seconds.

        Raises:
            ConfigError: An argument is invalid, or only one of `max` and `per` is given.
            TimeoutError: At call time, the units were not granted within `timeout`. The function does not run.
            ConflictError: At call time, the quota exists with a different `max` or `per`.
            NotFoundError: At call time, the quota does not exist and was not declared.

        Example:
            @runstate.limit("search", max=60, per="minute")
            def search(query: str) -> list: ...
        """
        limit = Limit.from_arguments(self._run, name, units, timeout, max, per)
        return limit.wrap if fn is None else limit.wrap(fn)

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
        limit = Limit.from_arguments(self._run, name, units, timeout)
        with self._run.monitor():
            run_sync(limit.take())

    async def atake(self, name: str, *, units: int | None = None, timeout: Duration | None = None) -> None:
        """Async version of `take`."""
        limit = Limit.from_arguments(self._run, name, units, timeout)
        with self._run.monitor():
            await run_async(limit.take())

    @overload
    def slots(
        self,
        name: str,
        fn: F,
        *,
        max: int | None = ...,
        units: int | None = ...,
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
        units: int | None = ...,
        timeout: Duration | None = ...,
        lease: Duration | None = ...,
    ) -> Slots: ...

    def slots(
        self,
        name: str,
        fn: Callable[..., Any] | None = None,
        *,
        max: int | None = None,
        units: int | None = None,
        timeout: Duration | None = None,
        lease: Duration | None = None,
    ) -> Any:
        """Limit concurrency across all workers, by holding slots of a shared pool during a call or a block.

        When the pool is full, callers wait in a FIFO queue. As a context manager (`with` or `async with`), it yields
        the `RunContext` of the block.

        Args:
            name: The pool's name. All runs in the space share the pool.
            fn: The function to wrap, synchronous or async. Omit it to get a decorator or context manager.
            max: The pool's capacity. Creates the pool if it does not exist. If omitted, the pool must exist.
            units: The number of slots that each call holds. Defaults to 1.
            timeout: The maximum wait for each call, in seconds or as a string such as `"5m"`. Defaults to 60 seconds.
            lease: How long the slots stay held if this process dies. Defaults to 30 seconds, and is clamped to between
                5 and 600 seconds.

        Raises:
            ConfigError: An argument is invalid, or `fn` is a generator function.
            TimeoutError: At call time, the slots did not become available within `timeout`.
            LeaseLostError: The lease was lost during a call. Async code is cancelled. Synchronous code must check
                `context().signal`.
            ConflictError: At call time, the pool exists with a different `max`.
            NotFoundError: At call time, the pool does not exist and `max` was omitted.

        Example:
            @runstate.slots("browser", max=5)
            def render(url: str) -> str: ...

            with runstate.slots("browser"):
                ...
        """
        slots = Slots(self._run, name, max, units, timeout, lease)
        return slots if fn is None else slots(fn)
