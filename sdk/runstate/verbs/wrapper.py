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
from runstate._operations.lease_guard import Block, is_async
from runstate._runtime.loop import awaited, private_loop, waited
from runstate._session.lease import Hold
from runstate.errors import ConfigError, RunstateError, StoppedError
from runstate.verbs.context import RunContext, working_in
from runstate.verbs.runs import Run

F = TypeVar("F", bound=Callable[..., Any])


@dataclass(frozen=True)
class Known:
    """The result is there already, and the function need not run."""

    value: Any


class Turn:
    """One call of a function. `begin` sets `context`, and `hold` if there is something that can be lost.

    After `begin` there is exactly one `end`, `fail` or `abandon`, also when nobody waits for it any more.
    """

    context: RunContext
    hold: Hold | None = None
    bills: Sequence[Bill] = ()  # set by `begin` if the call is charged to budgets
    progress: call_tracking.Progress  # set before `begin`, for functions but not for blocks

    async def begin(self) -> Known | None:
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


def _stop(turn: Turn, error: BaseException) -> Coroutine[Any, Any, None]:
    return turn.abandon(error) if call_tracking.never_started(error) else turn.fail(error)


def check_function(function: Callable[..., Any], verb: str) -> None:
    """Raises ConfigError for what is no function, and for one that does its work only after it has returned."""
    if not callable(function):
        raise ConfigError(f"{verb}: wraps a function, not {function!r:.80}")
    call = getattr(function, "__call__", None)  # noqa: B004
    if any(inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in (function, call)):
        what = f"{verb}: {function!r:.80} is a generator function, which does its work after the call"
        raise ConfigError(f"{what}; wrap the functions that it calls")


def _done(value: Any) -> Any:
    """What a plain function has returned. Raises ConfigError when that still has the work to do.

    A turn that lasted until then would keep its place while others wait for it, and block the loop on which it ends.
    """
    if inspect.isawaitable(value) or inspect.isgenerator(value) or inspect.isasyncgen(value):
        if inspect.iscoroutine(value):
            value.close()
        what = f"a plain function returned a {type(value).__name__}, which still has the work to do"
        raise ConfigError(f"{what}: wrap an `async def` that awaits it, or a function that returns the whole result")
    return value


def wrapped(
    run: Run, function: F, make: Callable[[tuple[Any, ...], dict[str, Any]], Turn], *, before: bool = False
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
            return await take_async(run, turn, work)

        return cast(F, call_tracking.mark_wrapper(call_async))

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        def work() -> Any:
            with call_tracking.calling(function) as returned:
                value = function(*args, **kwargs)
                return returned(value if before else _done(value))

        with call_tracking.PREPARING:
            turn = make(args, kwargs)
        return take(run, turn, work)

    return cast(F, call_tracking.mark_wrapper(call))


async def take_async(run: Run, turn: Turn, call: Callable[[], Awaitable[Any]]) -> Any:
    """One turn around an awaited call. Loses it what it holds, the call is cancelled."""
    turn.progress = call_tracking.Progress()
    with run.working():
        with call_tracking.PREPARING:
            known = await awaited(turn.begin(), lambda known: _unwanted(turn, known))
        if known is not None:
            return known.value
        async with _under_async(turn):
            with turn.progress.watching(turn.context.signal), reporting_to(turn.bills):
                value = await call()
        return await awaited(turn.end(value), insist=True)


@asynccontextmanager
async def in_turn_async(run: Run, turn: Turn) -> AsyncIterator[RunContext]:
    """One turn around a block, which has no result. For turns that take something each time."""
    with run.working():
        await awaited(turn.begin(), lambda known: _unwanted(turn, known))
        async with _under_async(turn):
            with call_tracking.RUNNING:
                yield turn.context
        await awaited(turn.end(None), insist=True)


@asynccontextmanager
async def _under_async(turn: Turn) -> AsyncIterator[None]:
    """The work itself. What ends it early is told to the turn."""
    block = None if turn.hold is None else Block(turn.hold)
    try:
        with working_in(turn.context):
            yield
    except BaseException as error:
        if block is not None and block.leave(type(error)):
            await _lost(turn)
        await awaited(_stop(turn, error), insist=True)
        raise
    if block is not None and block.leave(None):
        await _lost(turn)


async def _lost(turn: Turn) -> None:
    loss = _loss(turn)
    await awaited(turn.fail(loss), insist=True)
    raise loss from loss.__cause__


def _loss(turn: Turn) -> RunstateError:
    """Why the call has lost what it held: the end of the run, if it was that."""
    assert turn.hold is not None
    loss = turn.hold.loss()
    return loss.__cause__ if isinstance(loss.__cause__, StoppedError) else loss


def take(run: Run, turn: Turn, call: Callable[[], Any]) -> Any:
    """One turn around a call in this thread."""
    turn.progress = call_tracking.Progress()
    with run.working():
        with call_tracking.PREPARING:
            known = waited(turn.begin(), lambda known: _unwanted(turn, known))
        if known is not None:
            return known.value
        with _under(turn), turn.progress.watching(turn.context.signal), reporting_to(turn.bills):
            value = call()
        return waited(turn.end(value), insist=True)


@contextmanager
def in_turn(run: Run, turn: Turn) -> Iterator[RunContext]:
    """As `in_turn_async`, in this thread."""
    with run.working():
        waited(turn.begin(), lambda known: _unwanted(turn, known))
        with _under(turn), call_tracking.RUNNING:
            yield turn.context
        waited(turn.end(None), insist=True)


@contextmanager
def _under(turn: Turn) -> Iterator[None]:
    try:
        with working_in(turn.context):
            yield
    except BaseException as error:
        waited(_stop(turn, error), insist=True)
        raise
    if turn.hold is not None and turn.hold.is_lost:
        loss = _loss(turn)
        waited(turn.fail(loss), insist=True)
        raise loss from loss.__cause__


def _unwanted(turn: Turn, known: Known | None) -> None:
    """On the private loop: it has begun, and its caller has gone."""
    if known is None:
        private_loop().background(turn.abandon(asyncio.CancelledError()))
