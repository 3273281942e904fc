"""Keep a verb's lease and reservation after the function has returned a stream or an awaitable."""

from __future__ import annotations

import atexit
import os
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

from runstate._core.runtime import native
from runstate._core.runtime.frame_leases import FrameLease
from runstate._core.runtime.loop import private_loop, run_async, run_sync, spawn_threadsafe
from runstate._core.work import call_tracking
from runstate._core.work.job_context import JOB
from runstate._core.work.lease_guard import LeaseGuard
from runstate.durable.state.routines import keeping_busy
from runstate.limits.calls.hooks import CallHooks, Unfinished, loss_error, stop
from runstate.runs.run import Run

_open_calls: weakref.WeakSet[OpenCall] = weakref.WeakSet()


class OpenCall:
    """A call whose `begin` has run, and whose remaining work runs in operations that the caller drives.

    The first of `end`, `fail` and `drop` finishes the call, and later ones do nothing. Garbage collection and process
    exit drop it.
    """

    def __init__(self, run: Run, hooks: CallHooks, unfinished: Unfinished) -> None:
        self.hooks = hooks
        self._variables = unfinished.variables
        self._process = os.getpid()
        self._monitor = ExitStack()
        self._state = {"open": True}  # `pop` is atomic, and the garbage collector must not wait for a lock
        self._monitor.enter_context(run.monitor())
        for bill in hooks.bills:
            bill.ended = False
        for tracker in (*hooks.tracker.outer, hooks.tracker):
            tracker.result = ()
        self._attempt_calls = None if (job := JOB.get()) is None else job.blocking_calls
        if self._attempt_calls is not None:
            self._attempt_calls.add(hooks)
        _open_calls.add(self)

    @property
    def is_open(self) -> bool:
        return bool(self._state)

    @property
    def is_lost(self) -> bool:
        return self.is_open and self.hooks.lease is not None and self.hooks.lease.is_lost

    def raise_if_lost(self) -> None:
        if self.is_lost:
            raise loss_error(self.hooks)

    def mark_aborted(self) -> None:
        """Make any later failure count as an abort, for which budgets charge the reservation."""
        for tracker in (*self.hooks.tracker.outer, self.hooks.tracker):
            tracker.aborted = True

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Run one operation in the call's context, without leaking that context to the caller."""
        if not self.is_open:
            yield
            return
        # Until the user's function has started, an operation runs an inner verb that begins lazily.
        tracking = call_tracking.calling(None) if self.hooks.tracker.started else nullcontext()
        with (
            keeping_busy(self.hooks.busy_call, is_paid=True),
            call_tracking.resuming(self._variables),
            tracking,
            FrameLease(self.hooks.lease),
        ):
            yield

    def perform[T](self, action: Callable[..., T], *args: Any) -> T:
        """Run a blocking operation. A lost lease is raised before or after it."""
        self.raise_if_lost()
        with self.inside():
            value = action(*args)
        self.raise_if_lost()
        return value

    async def aperform[T](self, action: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run an async operation. A lost lease also cancels it."""
        self.raise_if_lost()
        guard = LeaseGuard(self.hooks.lease) if self.hooks.lease is not None and self.is_open else None
        try:
            with self.inside():
                value = await action(*args)
        except BaseException as error:
            if guard is None or not guard.leave(type(error)):
                raise
        else:
            if guard is None or not guard.leave(None):
                return value
        loss = loss_error(self.hooks)
        raise loss from loss.__cause__

    def end(self, value: Any) -> Any:
        """Finish the call with its result, and return what the caller receives. Raises if the lease was lost."""
        self._record(value)
        if self.is_lost:
            self.fail(loss := loss_error(self.hooks))
            raise loss
        if not self._claim():
            return value
        run_sync(self._finish(self.hooks.end(value)), shield=True)
        return self.hooks.restore_result(value)

    async def aend(self, value: Any) -> Any:
        """Async version of `end`, which also converts the result."""
        self._record(value)
        try:
            value = await self.aperform(self.hooks.aprepare_result, value)
        except BaseException as error:
            await self.afail(error)
            raise
        if not self._claim():
            return value
        with keeping_busy(self.hooks.busy_call, is_paid=True):
            await run_async(self._finish(self.hooks.end(value)), shield=True)
        return await self.hooks.arestore_result(value)

    def fail(self, error: BaseException) -> None:
        """Finish the call with an error."""
        if not self.is_open:  # as at interpreter shutdown, when the private loop cannot start again
            return
        if native.thread_id() == private_loop().thread_id:  # the garbage collector is closing a generator
            self.drop()
        elif self._claim():
            run_sync(self._finish(stop(self.hooks, error)), shield=True)

    async def afail(self, error: BaseException) -> None:
        """Async version of `fail`."""
        if self._claim():
            await run_async(self._finish(stop(self.hooks, error)), shield=True)

    def drop(self) -> None:
        """Finish the call as aborted, in the background. This never blocks and runs no user code."""
        if self._claim():
            self.hooks.tracker.result = ()  # or else a budget would call `cost`
            spawn_threadsafe(_drop(self.hooks, self._monitor))

    def __del__(self) -> None:
        self.drop()

    def _record(self, value: Any) -> None:
        """Record the result, so that the call is charged its cost even if finishing it fails."""
        self.mark_aborted()  # outer budgets may need another form of the result
        self.hooks.tracker.result = (value,)

    def _claim(self) -> bool:
        """Return True to the one caller that must finish the call. A forked child never finishes its parent's."""
        if not self._state.pop("open", False):
            return False
        for bill in self.hooks.bills:
            bill.ended = True
        if self._attempt_calls is not None:
            self._attempt_calls.discard(self.hooks)
        return self._process == os.getpid()

    async def _finish[T](self, hook: Coroutine[Any, Any, T]) -> T:
        with self._monitor:
            return await hook


async def _drop(hooks: CallHooks, monitor: ExitStack) -> None:
    with monitor:
        await hooks.fail(GeneratorExit())


@atexit.register  # runs before the private loop's handler, which was registered earlier
def _drop_open_calls() -> None:
    for call in list(_open_calls):
        call.drop()
