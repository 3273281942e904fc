"""What `budget`, `limit` and `slots` share: each is a decorator and a context manager, with per-call options."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from types import TracebackType
from typing import Any, cast

from runstate._core.resources.lookup import Key
from runstate._core.runtime.checking import is_checking
from runstate._core.runtime.threads import is_async
from runstate._core.work.context import RunContext
from runstate._core.work.lease_guard import ContextStack
from runstate.config.units import Duration, parse_duration
from runstate.errors import ConfigError
from runstate.limits.acquire import DefaultTimeout
from runstate.limits.calls.hooks import CallHooks, FreeHooks, block_with_hooks, block_with_hooks_async
from runstate.runs.run import Run

Units = int | Callable[..., int]
CallKey = Key | Callable[..., Key]

TIMEOUT_MS = DefaultTimeout(60_000)


class BlockVerb[C: RunContext]:
    """A reentrant context manager that runs a verb's hooks around each block. Threads and tasks can share it."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._blocks = ContextStack[AbstractContextManager[RunContext]]()
        self._async_blocks = ContextStack[AbstractAsyncContextManager[RunContext]]()

    def _block_hooks(self, run: Run) -> CallHooks:
        raise NotImplementedError

    def __enter__(self) -> C:
        run = self._run.current()
        block = block_with_hooks(run, FreeHooks(run) if is_checking() else self._block_hooks(run))
        context = block.__enter__()
        self._blocks.push(block)
        return cast(C, context)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._blocks.pop().__exit__(kind, error, traceback)

    async def __aenter__(self) -> C:
        run = self._run.current()
        block = block_with_hooks_async(run, FreeHooks(run) if is_checking() else self._block_hooks(run))
        context = await block.__aenter__()
        self._async_blocks.push(block)
        return cast(C, context)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._async_blocks.pop().__aexit__(kind, error, traceback)


class PerCall[T]:
    """An option that is either a constant or computed from the arguments of each call."""

    def __init__(self, given: Any, name: str, parse: Callable[[Any, str], T]) -> None:
        """Validate a constant with `parse`, which takes the value and its name. Raises ConfigError."""
        if callable(given) and is_async(given):
            raise ConfigError(f"{name}: must be a plain function, not an async one; remove `async` from it")
        self._given: Any = given if callable(given) else parse(given, name)
        self._name = name
        self._parse = parse

    @property
    def is_callback(self) -> bool:
        return callable(self._given)

    def for_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> T:
        """Return the value for a call. Runs in the caller's thread."""
        if not callable(self._given):
            return cast(T, self._given)
        return self._parse(self._given(*args, **kwargs), f"the result of the {self._name}= function")

    def for_block(self) -> T:
        """Return the value for a `with` block. Raises ConfigError if it is a function."""
        if callable(self._given):
            raise ConfigError(
                f"{self._name}: a `with` block has no arguments to pass to a function; pass the value itself"
            )
        return cast(T, self._given)


def timeout_ms(timeout: Duration | None) -> float:
    """Convert the `timeout` of `limit` or `slots`. Raises ConfigError."""
    return TIMEOUT_MS if timeout is None else 1000 * parse_duration(timeout, "timeout")
