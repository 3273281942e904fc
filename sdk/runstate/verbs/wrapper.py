"""A function under a verb: what happens before and after each call of it, in the colour that the function has.

What a verb does around a call is written once, as a `Turn`, whose coroutines run on the private loop. The function runs
where its caller is: in its task, or in its thread.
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
    """The result is there already, and the function need not run."""

    value: Any


class CallHooks:
    """One call of a function. `begin` sets `context`, and `hold` if there is something that can be lost.

    After `begin` there is exactly one `end`, `fail` or `abandon`, also when nobody waits for it any more.
    """

    context: RunContext
    lease: Lease | None = None
    bills: Sequence[Bill] = ()  # set by `begin` if the call is charged to budgets
    progress: call_tracking.Progress  # set before `begin`, for functions but not for blocks

    async def begin(self) -> StoredResult | None:
        """Take what the call needs."""
        raise NotImplementedError

    async def end(self, value: Any) -> Any:
        """The function gave that. Returns what its caller gets."""
        return value

    async def fail(self, error: BaseException) -> None:
        """It raised that, was cancelled, or lost what it held (`hold.is_lost`). The caller gets this error, unless
        another one is raised here."""

    async def abandon(self, error: BaseException) -> None:
        """Called instead of `fail` if the function never started: the caller left, or an inner verb raised."""
        await self.fail(error)


def _stop(turn: CallHooks, error: BaseException) -> Coroutine[Any, Any, None]:
    return turn.abandon(error) if call_tracking.never_started(error) else turn.fail(error)


def check_function(function: Callable[..., Any], verb: str) -> None:
    """Raises ConfigError for what is no function, and for one that does its work only after it has returned."""
    if not callable(function):
        raise ConfigError(f"{verb}: wraps a function, not {function!r:.80}")
    call = getattr(function, "__call__", None)  # noqa: B004
    if any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in (function, call)):
        what = f"{verb}: {function!r:.80} is a generator function, which does its work after the call"
        raise ConfigError(f"{what}; wrap the functions that it calls")


def _check_finished(value: Any) -> Any:
    """What a plain function has returned. Raises ConfigError when that still has the work to do.

    A turn that lasted until then would keep its place while others wait for it, and block the loop on which it ends.
    """
    if inspect.isawaitable(value) or inspect.isgenerator(value) or inspect.isasyncgen(value):
        if inspect.iscoroutine(value):
            value.close()
        what = f"a plain function returned a {type(value).__name__}, which still has the work to do"
        raise ConfigError(f"{what}: wrap an `async def` that awaits it, or a function that returns the whole result")
    return value


def wrap_function(
    run: Run, function: F, make: Callable[[tuple[Any, ...], dict[str, Any]], CallHooks], *, before: bool = False
) -> F:
    """The function, with a turn around each call. make: the turn for these arguments; may raise ConfigError.

    before: the turn matters only until the function is called, which may work on after it has returned.
    """
    if is_async(function):

        @functools.wraps(function)
        async def call_async(*args: Any, **kwargs: Any) -> Any:
            async def work() -> Any:
                with call_tracking.calling(function) as returned:
                    return returned(await function(*args, **kwargs))

            with call_tracking.PREPARING:
                turn = make(args, kwargs)
            return await call_with_hooks_async(run, turn, work)

        return cast(F, call_tracking.mark_wrapper(call_async))

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        def work() -> Any:
            with call_tracking.calling(function) as returned:
                value = function(*args, **kwargs)
                return returned(value if before else _check_finished(value))

        with call_tracking.PREPARING:
            turn = make(args, kwargs)
        return call_with_hooks(run, turn, work)

    return cast(F, call_tracking.mark_wrapper(call))


async def call_with_hooks_async(run: Run, turn: CallHooks, call: Callable[[], Awaitable[Any]]) -> Any:
    """One turn around an awaited call. Loses it what it holds, the call is cancelled."""
    turn.progress = call_tracking.Progress()
    with run.monitor():
        with call_tracking.PREPARING:
            known = await run_async(turn.begin(), lambda known: _abandon_in_background(turn, known))
        if known is not None:
            return known.value
        async with _guard_async(turn):
            with turn.progress.watching(turn.context.signal), reporting_to(turn.bills):
                value = await call()
        return await run_async(turn.end(value), insist=True)


@asynccontextmanager
async def block_with_hooks_async(run: Run, turn: CallHooks) -> AsyncIterator[RunContext]:
    """One turn around a block, which has no result. For turns that take something each time."""
    with run.monitor():
        await run_async(turn.begin(), lambda known: _abandon_in_background(turn, known))
        async with _guard_async(turn):
            with call_tracking.RUNNING:
                yield turn.context
        await run_async(turn.end(None), insist=True)


@asynccontextmanager
async def _guard_async(turn: CallHooks) -> AsyncIterator[None]:
    """The work itself. What ends it early is told to the turn."""
    block = None if turn.lease is None else LeaseGuard(turn.lease)
    try:
        with use_context(turn.context):
            yield
    except BaseException as error:
        if block is not None and block.leave(type(error)):
            await _raise_loss(turn)
        await run_async(_stop(turn, error), insist=True)
        raise
    if block is not None and block.leave(None):
        await _raise_loss(turn)


async def _raise_loss(turn: CallHooks) -> None:
    loss = _loss_error(turn)
    await run_async(turn.fail(loss), insist=True)
    raise loss from loss.__cause__


def _loss_error(turn: CallHooks) -> RunstateError:
    """Why the call has lost what it held: the end of the run, if it was that."""
    assert turn.lease is not None
    loss = turn.lease.lost_error()
    return loss.__cause__ if isinstance(loss.__cause__, StoppedError) else loss


def call_with_hooks(run: Run, turn: CallHooks, call: Callable[[], Any]) -> Any:
    """One turn around a call in this thread."""
    turn.progress = call_tracking.Progress()
    with run.monitor():
        with call_tracking.PREPARING:
            known = run_sync(turn.begin(), lambda known: _abandon_in_background(turn, known))
        if known is not None:
            return known.value
        with _guard(turn), turn.progress.watching(turn.context.signal), reporting_to(turn.bills):
            value = call()
        return run_sync(turn.end(value), insist=True)


@contextmanager
def block_with_hooks(run: Run, turn: CallHooks) -> Iterator[RunContext]:
    """As `in_turn_async`, in this thread."""
    with run.monitor():
        run_sync(turn.begin(), lambda known: _abandon_in_background(turn, known))
        with _guard(turn), call_tracking.RUNNING:
            yield turn.context
        run_sync(turn.end(None), insist=True)


@contextmanager
def _guard(turn: CallHooks) -> Iterator[None]:
    try:
        with use_context(turn.context):
            yield
    except BaseException as error:
        run_sync(_stop(turn, error), insist=True)
        raise
    if turn.lease is not None and turn.lease.is_lost:
        loss = _loss_error(turn)
        run_sync(turn.fail(loss), insist=True)
        raise loss from loss.__cause__


def _abandon_in_background(turn: CallHooks, known: StoredResult | None) -> None:
    """On the private loop: it has begun, and its caller has gone."""
    if known is None:
        private_loop().spawn(turn.abandon(asyncio.CancelledError()))
