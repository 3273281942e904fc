"""Run a verb's hooks before and after each call of a synchronous or async function.

Each verb implements its logic once, as a `CallHooks` subclass whose coroutines run on the private loop. The user's
function runs in its caller's task or thread.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from runstate._operations import call_tracking
from runstate._operations.charges import Bill, reporting_to
from runstate._operations.lease_guard import LeaseGuard, is_async
from runstate._runtime.loop import private_loop, run_async, run_sync
from runstate._session.lease import Lease
from runstate.errors import ConfigError, RunstateError, StoppedError
from runstate.verbs.context import RunContext, use_context
from runstate.verbs.runs import Run

F = TypeVar("F", bound=Callable[..., Any])


@dataclass(frozen=True)
class StoredResult:
    """A result that already exists, so the function does not need to run."""

    value: Any


class CallHooks:
    """The hooks of one verb for one call.

    If `begin` returns None, exactly one of `end`, `fail` and `abandon` follows, even if the caller has been cancelled.

    Attributes:
        context: The call's context. Set by `begin`.
        lease: The lease that the call depends on, if any. Set by `begin`.
        bills: The budget charges of the call, if any. Set by `begin`.
        progress: Tracks whether the user's function ran. Set before `begin`, for functions but not for blocks.
    """

    context: RunContext
    lease: Lease | None = None
    bills: Sequence[Bill] = ()
    progress: call_tracking.Progress

    async def begin(self) -> StoredResult | None:
        """Acquire what the call needs. Return a `StoredResult` to skip the function."""
        raise NotImplementedError

    async def end(self, value: Any) -> Any:
        """Handle the function's return value, and return the value that the caller receives."""
        return value

    async def fail(self, error: BaseException) -> None:
        """Handle an exception, a cancellation or a lost lease. The caller receives `error` unless this raises."""

    async def abandon(self, error: BaseException) -> None:
        """Replace `fail` if the function never started, because the caller was cancelled or an inner verb raised."""
        await self.fail(error)

    def prepare_result(self, value: Any) -> Any:
        """Convert the function's return value for `end`, while the lease is still renewed. An error goes to `fail`.

        This and the next three steps run in the caller's thread or task, not on the private loop, so they may be slow.
        """
        return value

    async def aprepare_result(self, value: Any) -> Any:
        """Replace `prepare_result` in an async call."""
        return value

    def restore_result(self, value: Any) -> Any:
        """Convert a stored result, or the value that `end` returned, for the caller. No hook follows an error."""
        return value

    async def arestore_result(self, value: Any) -> Any:
        """Replace `restore_result` in an async call."""
        return value


def _stop(hooks: CallHooks, error: BaseException) -> Coroutine[Any, Any, None]:
    return hooks.abandon(error) if call_tracking.never_started(error) else hooks.fail(error)


def check_function(function: Callable[..., Any], verb: str) -> None:
    """Raise ConfigError unless `function` is callable and not a generator function, which does its work later."""
    if not callable(function):
        raise ConfigError(f"{verb}: expected a function, not {function!r:.80}")
    call = getattr(function, "__call__", None)  # noqa: B004
    if any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in (function, call)):
        what = f"{verb}: {function!r:.80} is a generator function, which runs only after the call returns"
        raise ConfigError(f"{what}; decorate the functions that it calls instead")


def _check_finished(value: Any) -> Any:
    """Return a synchronous function's result. Raises ConfigError if it is an awaitable or a generator.

    Waiting for such a result would keep the lease while blocking the event loop that has to finish the work.
    """
    if inspect.isawaitable(value) or inspect.isgenerator(value) or inspect.isasyncgen(value):
        if inspect.iscoroutine(value):
            value.close()
        what = f"the decorated function returned an unfinished {type(value).__name__}"
        raise ConfigError(f"{what}; decorate an `async def` that awaits it, or return the complete result")
    return value


def wrap_function(
    run: Run, function: F, make: Callable[[tuple[Any, ...], dict[str, Any]], CallHooks], *, before: bool = False
) -> F:
    """Wrap a function so that hooks run around each call.

    Args:
        run: The run that the calls belong to.
        function: The function to wrap, synchronous or async.
        make: Creates the hooks from a call's arguments. May raise ConfigError.
        before: Whether the hooks act only before the call, so that it may return an awaitable or a generator.
    """
    if is_async(function):

        @functools.wraps(function)
        async def call_async(*args: Any, **kwargs: Any) -> Any:
            async def work() -> Any:
                with call_tracking.calling(function) as returned:
                    return returned(await function(*args, **kwargs))

            with call_tracking.PREPARING:
                hooks = make(args, kwargs)
            return await call_with_hooks_async(run, hooks, work)

        return cast(F, call_tracking.mark_wrapper(call_async))

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        def work() -> Any:
            with call_tracking.calling(function) as returned:
                value = function(*args, **kwargs)
                return returned(value if before else _check_finished(value))

        with call_tracking.PREPARING:
            hooks = make(args, kwargs)
        return call_with_hooks(run, hooks, work)

    return cast(F, call_tracking.mark_wrapper(call))


async def call_with_hooks_async(run: Run, hooks: CallHooks, call: Callable[[], Awaitable[Any]]) -> Any:
    """Run the hooks around an async call. The call is cancelled if it loses its lease."""
    hooks.progress = call_tracking.Progress()
    with run.monitor():
        with call_tracking.PREPARING:
            stored = await run_async(hooks.begin(), lambda stored: _abandon_in_background(hooks, stored))
        if stored is not None:
            return await hooks.arestore_result(stored.value)
        async with _guard_async(hooks):
            with hooks.progress.watching(hooks.context.signal), reporting_to(hooks.bills):
                value = await call()
            value = await hooks.aprepare_result(value)
        return await hooks.arestore_result(await run_async(hooks.end(value), insist=True))


@asynccontextmanager
async def block_with_hooks_async(run: Run, hooks: CallHooks) -> AsyncIterator[RunContext]:
    """Run the hooks around an `async with` block. Their `begin` must not return a stored result."""
    with run.monitor():
        await run_async(hooks.begin(), lambda stored: _abandon_in_background(hooks, stored))
        async with _guard_async(hooks):
            with call_tracking.RUNNING:
                yield hooks.context
        await run_async(hooks.end(None), insist=True)


@asynccontextmanager
async def _guard_async(hooks: CallHooks) -> AsyncIterator[None]:
    """Run user code in the hooks' context, and report an exception or a lost lease to them."""
    block = None if hooks.lease is None else LeaseGuard(hooks.lease)
    try:
        with use_context(hooks.context):
            yield
    except BaseException as error:
        if block is not None and block.leave(type(error)):
            await _raise_loss(hooks)
        await run_async(_stop(hooks, error), insist=True)
        raise
    if block is not None and block.leave(None):
        await _raise_loss(hooks)


async def _raise_loss(hooks: CallHooks) -> None:
    loss = _loss_error(hooks)
    await run_async(hooks.fail(loss), insist=True)
    raise loss from loss.__cause__


def _loss_error(hooks: CallHooks) -> RunstateError:
    """Return the error for a lost lease: StoppedError if the run ended, and otherwise LeaseLostError."""
    assert hooks.lease is not None
    loss = hooks.lease.lost_error()
    return loss.__cause__ if isinstance(loss.__cause__, StoppedError) else loss


def call_with_hooks(run: Run, hooks: CallHooks, call: Callable[[], Any]) -> Any:
    """Run the hooks around a synchronous call in this thread."""
    hooks.progress = call_tracking.Progress()
    with run.monitor():
        with call_tracking.PREPARING:
            stored = run_sync(hooks.begin(), lambda stored: _abandon_in_background(hooks, stored))
        if stored is not None:
            return hooks.restore_result(stored.value)
        with _guard(hooks):
            with hooks.progress.watching(hooks.context.signal), reporting_to(hooks.bills):
                value = call()
            value = hooks.prepare_result(value)
        return hooks.restore_result(run_sync(hooks.end(value), insist=True))


@contextmanager
def block_with_hooks(run: Run, hooks: CallHooks) -> Iterator[RunContext]:
    """Blocking version of `block_with_hooks_async`."""
    with run.monitor():
        run_sync(hooks.begin(), lambda stored: _abandon_in_background(hooks, stored))
        with _guard(hooks), call_tracking.RUNNING:
            yield hooks.context
        run_sync(hooks.end(None), insist=True)


@contextmanager
def _guard(hooks: CallHooks) -> Iterator[None]:
    """Blocking version of `_guard_async`. It detects a lost lease only after the user code has returned."""
    try:
        with use_context(hooks.context):
            yield
    except BaseException as error:
        run_sync(_stop(hooks, error), insist=True)
        raise
    if hooks.lease is not None and hooks.lease.is_lost:
        loss = _loss_error(hooks)
        run_sync(hooks.fail(loss), insist=True)
        raise loss from loss.__cause__


def _abandon_in_background(hooks: CallHooks, stored: StoredResult | None) -> None:
    """Undo a `begin` that completed after its caller was cancelled. Runs on the private loop."""
    if stored is None:
        private_loop().spawn(hooks.abandon(asyncio.CancelledError()))
