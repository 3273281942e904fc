"""Run a verb's hooks before and after one call or `with` block.

Each verb implements its logic once, as a `CallHooks` subclass whose coroutines run on the private loop. The user's
code runs in its caller's task or thread.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from runstate._core.runtime.frame_leases import FrameLease
from runstate._core.runtime.loop import private_loop, run_async, run_sync
from runstate._core.session.background_retry import end_in_time
from runstate._core.session.lease import Lease
from runstate._core.session.session import Space
from runstate._core.work import call_tracking
from runstate._core.work.charges import Bill, reporting_to
from runstate._core.work.context import RunContext, use_context
from runstate._core.work.endings import Ending
from runstate._core.work.job_context import JOB
from runstate._core.work.lease_guard import LeaseGuard
from runstate.durable.state.routines import keeping_busy, outside_history
from runstate.errors import ConfigError, RunstateError, StoppedError
from runstate.runs.run import Run


@dataclass(frozen=True)
class StoredResult:
    """A result that already exists, so the function does not need to run."""

    value: Any


class Unfinished:
    """A stream or an awaitable that the function returned. It skips `end`, which is left to an `OpenCall`."""

    def __init__(self, value: Any) -> None:
        """Call this in the function's context."""
        self.value = value
        self.variables = call_tracking.save_variables()


class CallHooks:
    """The hooks of one verb for one call.

    If `begin` returns None, exactly one of `end`, `fail` and `abandon` follows, even if the caller has been cancelled.

    Attributes:
        context: The call's context. Set by `begin`.
        lease: The lease that the call depends on, if any. Set by `begin`.
        bills: What the call owes to budgets or to a quota, if anything. Set by `begin`.
        tracker: Tracks whether the user's function ran. Set before `begin`.
        covers_streams: Whether a stream that the function returns delays `end` until the stream ends.
        begun: Whether `tracker` is set and the work of `begin` is done, so that the call skips it.
        recorded: The result that the history of a durable job has for the call, which then does not begin.
        has_ending: False if `end`, `fail` and `abandon` do nothing, so that they may be skipped.
        serves_others: Whether other callers get the result, so that the work is no part of a durable job's history.
        busy_call: The name of the call, if a durable job's pause lets all of it finish.
        busy_begin: The same for `begin` alone. A pool has none, because the paused branch may hold its slots.
        span_name: As for `use_context`.
    """

    context: RunContext
    lease: Lease | None = None
    bills: Sequence[Bill] = ()
    tracker: call_tracking.CallTracker
    covers_streams = False
    begun = False
    recorded: StoredResult | None = None
    has_ending = True
    serves_others = False
    busy_call = ""
    busy_begin = ""
    span_name: str | None = ""

    async def begin(self) -> StoredResult | None:
        """Acquire what the call needs. Return a `StoredResult` to skip the function."""
        raise NotImplementedError

    async def end(self, value: Any) -> None:
        """Handle the function's return value."""

    async def fail(self, error: BaseException) -> None:
        """Handle an exception, a cancellation or a lost lease. The caller receives `error` unless this raises."""

    async def abandon(self, error: BaseException) -> None:
        """Replace `fail` if the function never started, because the caller was cancelled or an inner verb raised."""
        await self.fail(error)

    def time_out(self, error: RunstateError) -> None:
        """Give up the lease of a blocking call, because the attempt of the job that makes it has timed out."""
        if self.lease is not None:
            self.lease.lose(error)

    def prepare_result(self, value: Any) -> Any:
        """Convert the function's return value for `end`, while the lease is still renewed. An error goes to `fail`.

        This and the next three hooks run in the caller's thread or task, not on the private loop, so they may be slow.
        """
        return value

    async def aprepare_result(self, value: Any) -> Any:
        """Replace `prepare_result` in an async call."""
        return value

    def restore_result(self, value: Any) -> Any:
        """Convert a stored result, or the value that was passed to `end`, for the caller. No hook follows an error."""
        return value

    async def arestore_result(self, value: Any) -> Any:
        """Replace `restore_result` in an async call."""
        return value


class StackableHooks(CallHooks):
    """Hooks that can also begin as a stage of `POST /calls/begin`. `stage`, `adopt` and `start` replace `begin`."""

    timeout_ms: float = math.inf  # the decorator's `timeout`

    async def stage(self, space: Space, run_id: str) -> dict[str, Any] | None:
        """Return the stage, or None if `begin` must run. It must change nothing, because the call may not get here."""
        raise NotImplementedError

    def adopt(self, space: Space, granted: Mapping[str, Any], sent_at: float) -> Lease | None:
        """Take over the granted stage, so that `abandon` can follow. Return the lease to renew, if any."""
        return None

    async def start(self, outer: RunContext) -> None:
        """Set `context`, given that of the enclosing decorator or run."""
        self.context = outer

    async def resume(self, response: Mapping[str, Any]) -> StoredResult | None:
        """Replace `begin` after a stage that was not granted but has a response. Only `once` has such stages."""
        raise NotImplementedError


class BillingHooks(StackableHooks):
    """Hooks that pay one bill after the call, stream or block. `begin` must set `bills`."""

    covers_streams = True
    has_ending = True
    _cost_error: ConfigError | None = None

    def end(self, value: Any) -> Coroutine[Any, Any, None]:
        # Not a coroutine function, so that the user's `cost` runs in the caller's thread, not on the private loop.
        amount, self._cost_error = self.bills[0].price_result(value)
        return end_in_time(partial(self.bills[0].pay, amount))

    def restore_result(self, value: Any) -> Any:
        if self._cost_error is not None:
            raise self._cost_error
        return value

    async def arestore_result(self, value: Any) -> Any:
        return self.restore_result(value)

    def fail(self, error: BaseException) -> Coroutine[Any, Any, None]:
        return end_in_time(partial(self.bills[0].pay, self.bills[0].price_error(error)))


class FreeHooks(CallHooks):
    """The hooks of `budget`, `limit` and `slots` in a replay check, where they take nothing and charge nothing."""

    covers_streams = True
    has_ending = False

    def __init__(self, run: Run) -> None:
        self._run = run

    async def begin(self) -> None:
        outer = await self._run.context()
        self.context = _FreeContext(outer.run, outer.signal, outer.attempt, outer.key, outer.job_id)


class _FreeContext(RunContext):
    """Stands for the value of any `with` block that has `FreeHooks`."""

    def report_cost(self, amount: object) -> None:
        pass

    def report_units(self, units: int) -> None:
        pass


class Scheduler:
    """Decides how the hooks of a call reach the private loop. This one runs each alone; see `stacks.Stack`."""

    def begin(self, hooks: CallHooks) -> Coroutine[Any, Any, StoredResult | None]:
        """Return the coroutine that begins the hooks. `accept` or `abandon` follows if it returns None."""
        return hooks.begin()

    def accept(self) -> None:
        """Note that the caller has received the outcome of `begin`."""

    def abandon(self, hooks: CallHooks) -> None:
        """Undo a `begin` that completed after its caller was cancelled. Runs on the private loop."""
        private_loop().spawn(hooks.abandon(asyncio.CancelledError()))

    def defer(self, hook: Ending) -> bool:
        """Take over an `end`, `fail` or `abandon`, or return False if the caller must wait for it now."""
        return False


ALONE = Scheduler()


def stop(hooks: CallHooks, error: BaseException) -> Coroutine[Any, Any, None]:
    """Return the hook that handles an error."""
    return hooks.abandon(error) if call_tracking.never_started(error) else hooks.fail(error)


async def call_with_hooks_async(
    run: Run, hooks: CallHooks, call: Callable[[], Awaitable[Any]], scheduler: Scheduler = ALONE
) -> Any:
    """Run the hooks around an async call. The call is cancelled if it loses its lease."""
    with run.monitor(), keeping_busy(hooks.busy_call, is_paid=True):
        if not hooks.begun:
            hooks.tracker = call_tracking.CallTracker()
            with call_tracking.PREPARING, keeping_busy(hooks.busy_begin):
                stored = hooks.recorded or await run_async(scheduler.begin(hooks), _undelivered(hooks, scheduler))
            if stored is not None:
                return await hooks.arestore_result(stored.value)
            scheduler.accept()
        async with _guard_async(hooks, scheduler):
            with hooks.tracker.watching(hooks.context.signal), reporting_to(hooks.bills):
                value = await call()
            if isinstance(value, Unfinished):
                return value
            value = await hooks.aprepare_result(value)
        await _finish_async(hooks, hooks.end(value), scheduler)
        return await hooks.arestore_result(value)


@asynccontextmanager
async def block_with_hooks_async(run: Run, hooks: CallHooks) -> AsyncIterator[RunContext]:
    """Run the hooks around an `async with` block. Their `begin` must not return a stored result."""
    hooks.tracker = call_tracking.block_tracker()
    with run.monitor():
        with keeping_busy(hooks.busy_begin):
            await run_async(hooks.begin(), _undelivered(hooks, ALONE))
        async with _guard_async(hooks, ALONE):
            with _block_body(hooks):
                yield hooks.context
        await _finish_async(hooks, hooks.end(None), ALONE)


@contextmanager
def _block_body(hooks: CallHooks) -> Iterator[None]:
    with call_tracking.running_block(hooks.tracker, hooks.context.signal), reporting_to(hooks.bills, block=True):
        yield


@asynccontextmanager
async def _guard_async(hooks: CallHooks, scheduler: Scheduler) -> AsyncIterator[None]:
    """Run user code in the hooks' context, and report an exception or a lost lease to them."""
    block = None if hooks.lease is None else LeaseGuard(hooks.lease)
    try:
        with (
            use_context(hooks.context, hooks.span_name),
            FrameLease(hooks.lease),
            outside_history(hooks.serves_others),
        ):
            yield
    except BaseException as error:
        if block is not None and block.leave(type(error)):
            await _raise_loss(hooks, scheduler)
        await _finish_async(hooks, stop(hooks, error), scheduler)
        raise
    if block is not None and block.leave(None):
        await _raise_loss(hooks, scheduler)


async def _raise_loss(hooks: CallHooks, scheduler: Scheduler) -> None:
    loss = loss_error(hooks)
    await _finish_async(hooks, hooks.fail(loss), scheduler)
    raise loss from loss.__cause__


async def _finish_async(hooks: CallHooks, hook: Ending, scheduler: Scheduler) -> None:
    if not hooks.has_ending:
        hook.close()
    elif not scheduler.defer(hook):
        await run_async(hook, shield=True)


def loss_error(hooks: CallHooks) -> RunstateError:
    """Return the error for a lost lease: StoppedError if the run ended, and otherwise LeaseLostError."""
    assert hooks.lease is not None
    loss = hooks.lease.lost_error()
    return loss.__cause__ if isinstance(loss.__cause__, StoppedError) else loss


def call_with_hooks(run: Run, hooks: CallHooks, call: Callable[[], Any], scheduler: Scheduler = ALONE) -> Any:
    """Run the hooks around a synchronous call in this thread."""
    with run.monitor(), keeping_busy(hooks.busy_call, is_paid=True):
        if not hooks.begun:
            hooks.tracker = call_tracking.CallTracker()
            with call_tracking.PREPARING, keeping_busy(hooks.busy_begin):
                stored = hooks.recorded or run_sync(scheduler.begin(hooks), _undelivered(hooks, scheduler))
            if stored is not None:
                return hooks.restore_result(stored.value)
            scheduler.accept()
        with _guard(hooks, scheduler):
            with hooks.tracker.watching(hooks.context.signal), reporting_to(hooks.bills):
                value = call()
            if isinstance(value, Unfinished):
                return value
            value = hooks.prepare_result(value)
        _finish(hooks, hooks.end(value), scheduler)
        return hooks.restore_result(value)


@contextmanager
def block_with_hooks(run: Run, hooks: CallHooks) -> Iterator[RunContext]:
    """Blocking version of `block_with_hooks_async`."""
    hooks.tracker = call_tracking.block_tracker()
    with run.monitor():
        with keeping_busy(hooks.busy_begin):
            run_sync(hooks.begin(), _undelivered(hooks, ALONE))
        with _guard(hooks, ALONE), _block_body(hooks):
            yield hooks.context
        _finish(hooks, hooks.end(None), ALONE)


@contextmanager
def _guard(hooks: CallHooks, scheduler: Scheduler) -> Iterator[None]:
    """Blocking version of `_guard_async`. It detects a lost lease only after the user code has returned."""
    held = None if (job := JOB.get()) is None else job.blocking_calls
    if held is not None:
        held.add(hooks)
    try:
        with (
            use_context(hooks.context, hooks.span_name),
            FrameLease(hooks.lease),
            outside_history(hooks.serves_others),
        ):
            yield
    except BaseException as error:
        _finish(hooks, stop(hooks, error), scheduler)
        raise
    finally:
        if held is not None:
            held.discard(hooks)
    if hooks.lease is not None and hooks.lease.is_lost:
        loss = loss_error(hooks)
        _finish(hooks, hooks.fail(loss), scheduler)
        raise loss from loss.__cause__


def _finish(hooks: CallHooks, hook: Ending, scheduler: Scheduler) -> None:
    if not hooks.has_ending:
        hook.close()
    elif not scheduler.defer(hook):
        run_sync(hook, shield=True)


def _undelivered(hooks: CallHooks, scheduler: Scheduler) -> Callable[[StoredResult | None], None]:
    """Return the callback for a `begin` that completes after its caller was cancelled."""
    return lambda stored: scheduler.abandon(hooks) if stored is None else None
