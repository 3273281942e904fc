"""`slots`: so many at once, for all workers. A slot is held while a function or a block runs, and then given back."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import replace
from types import TracebackType
from typing import Any

from runstate.handles.blocks import Entered
from runstate.handles.leasing import Held, let_go
from runstate.handles.named import Which, named
from runstate.handles.slots import hold_slots
from runstate.keys import check_name
from runstate.signals import AnyOf
from runstate.units import Duration, check_count, parse_duration
from runstate.verbs.context import RunContext
from runstate.verbs.once import lease_seconds
from runstate.verbs.runs import Run
from runstate.verbs.turns import F, Known, Turn, check_function, in_turn, in_turn_async, wrapped

TIMEOUT_SECONDS = 60.0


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
        self._blocks = Entered[AbstractContextManager[RunContext]]()
        self._async_blocks = Entered[AbstractAsyncContextManager[RunContext]]()

    async def hold(self) -> Held:
        """Once. On the private loop."""
        space, run = self._run.space, await self._run.join()
        pool = await named(space, "permits", self.name, self._settings)
        return await hold_slots(
            space,
            run.id,
            Which("permits", self.name, pool["id"]),
            self._units,
            lease_seconds=self._lease_seconds,
            wait=True,
            timeout_ms=self._timeout_ms,
        )

    def __call__(self, function: F) -> F:
        """The function, with slots held during each call."""
        check_function(function, "slots")
        return wrapped(self._run, function, lambda args, kwargs: _Holding(self._run, self))

    def __reduce__(self) -> tuple[Any, ...]:
        most, timeout = self._settings.get("units"), self._timeout_ms / 1000
        return type(self), (self._run, self.name, most, self._units, timeout, self._lease_seconds)

    def __enter__(self) -> RunContext:
        block = in_turn(self._run, _Holding(self._run, self))
        context = block.__enter__()
        self._blocks.push(block)
        return context

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._blocks.pop().__exit__(kind, error, traceback)

    async def __aenter__(self) -> RunContext:
        block = in_turn_async(self._run, _Holding(self._run, self))
        context = await block.__aenter__()
        self._async_blocks.push(block)
        return context

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._async_blocks.pop().__aexit__(kind, error, traceback)


class _Holding(Turn):
    _held: Held

    def __init__(self, run: Run, slots: Slots) -> None:
        self._run = run
        self._slots = slots

    async def begin(self) -> Known | None:
        around = await self._run.context()
        self._held = await self._slots.hold()
        self.hold = self._held.hold
        self.context = replace(around, signal=AnyOf([self.hold.signal, around.signal]))
        return None

    async def end(self, value: Any) -> Any:
        await let_go(self._held)
        return value

    async def fail(self, error: BaseException) -> None:
        await let_go(self._held)
