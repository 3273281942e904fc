"""The verbs for what all workers share: `limit` and `take` for rates, `slots` for how many at once.

`limit` and `take`: units of a shared quota, taken before the work, waited for in the quota's line.

`slots`: so many at once, for all workers. A slot is held while a function or a block runs, and then given back.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass, replace
from types import TracebackType
from typing import Any, overload

from runstate._operations.acquire import Acquisition, release_quietly
from runstate._operations.lease_guard import ContextStack
from runstate._operations.lookup import ResourceRef, get_by_name
from runstate._operations.pools import acquire_slots
from runstate._operations.quotas import quota_wait_queue, wait_and_take
from runstate._runtime.loop import run_async, run_sync
from runstate._transport.retrying import quote_segment
from runstate.errors import ConfigError
from runstate.keys import check_name
from runstate.signals import AnyOf
from runstate.units import Duration, Per, check_count, parse_duration, parse_per
from runstate.verbs.context import RunContext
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
    """Of a quota that is declared, {} of one that is only looked up. Raises ConfigError."""
    if most is None and per is None:
        return {}
    if most is None or per is None:
        raise ConfigError('a limit is declared with both max and per, such as max=60, per="minute"')
    return {"unitsLimit": check_count(most, "max"), "windowSeconds": parse_per(per)}


@dataclass(frozen=True)
class Limit:
    """Units that are taken again and again: how many, of which quota, and how long each time may take."""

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
        """As callers write it. Raises ConfigError."""
        seconds = TIMEOUT_SECONDS if timeout is None else parse_duration(timeout, "timeout")
        count = check_count(1 if units is None else units, "units")
        return cls(run, check_name(name, "limit"), count, seconds, quota_settings(most, per))

    async def take(self) -> None:
        """Once. On the private loop."""
        space, run = self.run.space, await self.run.join()
        quota = await get_by_name(space, "allowances", self.name, self.settings)
        line = quota_wait_queue(space, f"limit {self.name!r}", f"/allowances/{quote_segment(quota['id'])}", run.id)
        await wait_and_take(line, self.units, self.timeout_seconds * 1000)

    def wrap(self, function: F) -> F:
        """The function, with units taken before each call."""
        if not callable(function):
            raise ConfigError(f"limit: wraps a function, not {function!r:.80}; `take` takes units without one")
        return wrap_function(self.run, function, lambda args, kwargs: _LimitHooks(self), before=True)


class _LimitHooks(CallHooks):
    def __init__(self, limit: Limit) -> None:
        self._limit = limit

    async def begin(self) -> StoredResult | None:
        self.context = await self._limit.run.context()
        await self._limit.take()
        return None


def pool_settings(most: int | None) -> dict[str, int]:
    """Of a pool that is declared, {} of one that is only looked up. Raises ConfigError."""
    return {} if most is None else {"units": check_count(most, "max")}


class Slots:
    """Slots of a pool, held while work runs: a decorator for functions of both colours, and a `with` or `async with`
    block, which gives the context of the work."""

    def __init__(
        self,
        run: Run,
        name: str,
        most: int | None = None,
        units: int | None = None,
        timeout: Duration | None = None,
        lease: Duration | None = None,
    ) -> None:
        """As `Runstate.slots`. Raises ConfigError."""
        self.name = check_name(name, "slots")
        self._run = run
        self._settings = pool_settings(most)
        self._units = check_count(1 if units is None else units, "units")
        self._timeout_ms = 1000 * (TIMEOUT_SECONDS if timeout is None else parse_duration(timeout, "timeout"))
        self._lease_seconds = lease_seconds(lease)
        self._blocks = ContextStack[AbstractContextManager[RunContext]]()
        self._async_blocks = ContextStack[AbstractAsyncContextManager[RunContext]]()

    async def acquire(self) -> Acquisition:
        """Once. On the private loop."""
        space, run = self._run.space, await self._run.join()
        pool = await get_by_name(space, "permits", self.name, self._settings)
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
        """The function, with slots held during each call."""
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
    _acquisition: Acquisition

    def __init__(self, run: Run, slots: Slots) -> None:
        self._run = run
        self._slots = slots

    async def begin(self) -> StoredResult | None:
        around = await self._run.context()
        self._acquisition = await self._slots.acquire()
        self.lease = self._acquisition.lease
        self.context = replace(around, signal=AnyOf([self.lease.signal, around.signal]))
        return None

    async def end(self, value: Any) -> Any:
        await release_quietly(self._acquisition)
        return value

    async def fail(self, error: BaseException) -> None:
        await release_quietly(self._acquisition)


class CapacityVerbs(Verbs):
    """A part of `Runstate`."""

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
        """Take units of a shared quota before each call of a function.

            @runstate.limit("search", max=60, per="minute")
            def search(query: str) -> list: ...

        max, per: declare the quota: so many units in each "second", "minute", "hour", "day" or duration of whole
        seconds. Without them it must be there. ConflictError says what differs from the one that is there.
        units: for each call, 1 by default.
        timeout: for which a call waits in the quota's line, 60 s by default; then it raises TimeoutError.
        """
        limit = Limit.from_arguments(self._run, name, units, timeout, max, per)
        return limit.wrap if fn is None else limit.wrap(fn)

    def take(self, name: str, *, units: int | None = None, timeout: Duration | None = None) -> None:
        """Take units of a quota that is there, without a function. Arguments as of `limit`."""
        limit = Limit.from_arguments(self._run, name, units, timeout)
        with self._run.monitor():
            run_sync(limit.take())

    async def atake(self, name: str, *, units: int | None = None, timeout: Duration | None = None) -> None:
        """As `take`."""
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
        """Hold a slot while a function or a block runs, so that at most `max` do at once, whoever runs them.

            @runstate.slots("browser", max=5)
            def render(url: str) -> str: ...

            with runstate.slots("browser"): ...

        max: declares the pool of slots. Without it the pool must be there. ConflictError: it has another number.
        units: slots for each call, 1 by default.
        timeout: for which a call waits in the pool's line, 60 s by default; then it raises TimeoutError.
        lease: after which the slots of a process that died are free, 30 s by default.

        When a slot is lost, `context().signal` is set, asynchronous work is cancelled, and LeaseLostError is raised.
        """
        slots = Slots(self._run, name, max, units, timeout, lease)
        return slots if fn is None else slots(fn)
