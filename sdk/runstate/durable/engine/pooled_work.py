"""Let a replay begin the same work of a thread pool as the first run.

After an error, `Executor.map` and `shutdown` cancel the work that is still queued, so timing decides which work begins.
A replay has another timing. If it began more work, the pool would wait for calls that have no record. If it began less,
nobody would make the recorded ones. So what each `cancel` has returned is a fact, which a replay imposes.
"""

from __future__ import annotations

import json
import weakref
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from typing import Any

from runstate._core.runtime.signals import AnyOf, Flag, wait_blocking
from runstate._core.runtime.threads import in_a_loop
from runstate.durable.engine.calls import IDLE_SECONDS, seconds_to_spread
from runstate.durable.state.attempt_end import Phase
from runstate.durable.state.routines import Routine

# The name of the work that is running, so that the work of nested pools has names that do not depend on timing.
_RUNNING: ContextVar[str | None] = ContextVar("runstate_pooled_work", default=None)

_unfinished = weakref.WeakKeyDictionary[Executor, dict["PooledWork", None]]()  # in the order of submission


class PooledWork(Future[Any]):
    """The future that a routine gets for its work. The pool's own future only carries the result to it.

    That one cannot serve, because a thread may start its work before `submit` has returned it.
    """

    def __init__(self, routine: Routine, pool: Executor, function: object) -> None:
        super().__init__()
        self._routine = weakref.ref(routine)  # a future can outlive its job
        self._name = fact = None
        if not in_a_loop():  # tasks submit in no fixed order, and do not wait for the work that they cancel
            kind = getattr(function, "__qualname__", type(function).__qualname__)
            self._name, fact = routine.facts.match("work", _RUNNING.get(), kind)
        self._was_cancelled: bool | None = None if fact is None else json.loads(fact)
        self._cancelled_now = Flag()
        self._is_awaited = False
        self._siblings = _unfinished.setdefault(pool, {})

    def run(self, work: Callable[[], Any]) -> Any:
        """Call this in the pool's thread, and in a copy of the submitter's context."""
        if (routine := self._routine()) is not None and not self.cancelled():
            self._hold(routine)
        if not self.set_running_or_notify_cancel():
            return None
        _RUNNING.set(self._name)
        return work()

    def follow(self, carrier: Future[Any]) -> None:
        """End as the pool's own future ends."""
        self._siblings[self] = None
        carrier.add_done_callback(self._end_like)

    def result(self, timeout: float | None = None) -> Any:
        self._is_awaited = True
        return super().result(timeout)

    def cancel(self) -> bool:
        if self._is_awaited and self.done():  # `map` cancels each future that it has read, which needs no fact
            return super().cancel()
        is_cancelled = self._was_cancelled is not False and super().cancel()
        if is_cancelled:
            self._cancelled_now.set()
        self._note(is_cancelled)
        return is_cancelled

    def _hold(self, routine: Routine) -> None:
        """Keep the work cancellable until a replay has cancelled it again, and for a moment after any error."""
        execution = routine.execution
        ended = AnyOf([self._cancelled_now, execution.end.closed])
        since = execution.now()
        while self._was_cancelled and not ended.is_set() and routine.phase < Phase.CLOSED:
            with execution.store.lock:
                is_live = routine.replay.awaited is None
            if is_live:  # the error may have passed, and then later replays need the work
                self._note(None)
            elif execution.now() - max(since, execution.progress_at) < execution.stall_seconds / 2:
                wait_blocking(ended, IDLE_SECONDS / 2)
            else:
                break
        if seconds := seconds_to_spread(routine):
            wait_blocking(ended, seconds)

    def _note(self, is_cancelled: bool | None) -> None:
        if is_cancelled is not self._was_cancelled:
            self._was_cancelled = is_cancelled
            if (routine := self._routine()) is not None and self._name is not None:
                routine.facts.keep(self._name, is_cancelled)

    def _end_like(self, carrier: Future[Any]) -> None:
        del self._siblings[self]
        if carrier.cancelled() or self.cancelled():
            super().cancel()
        elif (error := carrier.exception()) is not None:
            self.set_exception(error)
        else:
            self.set_result(carrier.result())


def cancel_queued_work(pool: Executor) -> bool:
    """Cancel the work of routines for a `shutdown`. Return False if a replay needs work that is still in the queue."""
    begun = [work for work in list(_unfinished.get(pool, ())) if not work.cancel()]
    return all(work.running() or work.done() for work in begun)
