"""Work under a lease: it is told when the lease is lost, and the error is raised where the work ends.

In asynchronous code the task that does the work is cancelled, as `asyncio.timeout` does it: the cancellation is ours,
becomes a LeaseLostError where the block ends, and leaves those of others alone. Blocking code cannot be interrupted; it
looks at the signal, and at the end of the block the error is raised.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, Generic, TypeVar

from runstate._runtime.threads import run_in_thread
from runstate._session.lease import Lease
from runstate.signals import call_in

T = TypeVar("T")


class LeaseGuard:
    """One `async with` of one task under a hold.

    It keeps no task alive: one whose loop is gone is garbage, and hands back what it held when it is collected.
    """

    def __init__(self, hold: Lease) -> None:
        """Enters it."""
        task = asyncio.current_task()
        assert task is not None
        self._task = weakref.ref(task)
        self._lease = hold
        self._cancelling = _cancelling(task)
        self._interrupted = self._left = False
        self._remove = hold.signal.add_callback(self._on_lost)

    def _on_lost(self) -> None:
        task = self._task()
        if task is not None:
            call_in(task.get_loop(), self._interrupt, task)

    def _interrupt(self, task: asyncio.Task[Any]) -> None:
        if not self._left:
            self._interrupted = True
            task.cancel()

    @property
    def cancelled(self) -> bool:
        """Once it was left: whether somebody else has cancelled its task. Python 3.10 cannot tell."""
        return _cancelling(self._task()) > self._cancelling

    def leave(self, kind: type[BaseException] | None) -> bool:
        """Leaves it. kind: of the exception that ends it. Whether it ended because the lease was lost."""
        self._left = True
        self._remove()
        if not self._interrupted:
            return kind is None and self._lease.is_lost
        outside = _uncancel(self._task()) > self._cancelling  # somebody else has cancelled it too, and wins
        return kind is None or (kind is asyncio.CancelledError and not outside)


def _cancelling(task: asyncio.Task[Any] | None) -> int:
    """Python 3.10 does not count cancellations, and a task that is gone has none."""
    count: Callable[[], int] | None = getattr(task, "cancelling", None)
    return 0 if count is None else count()


def _uncancel(task: asyncio.Task[Any] | None) -> int:
    take_back: Callable[[], int] | None = getattr(task, "uncancel", None)
    return 0 if take_back is None else take_back()


class ContextStack(Generic[T]):
    """What is entered of one object that all tasks and threads may enter, also more than once.

    A block is known by the frame that it stands in, for who enters it need not be who leaves it: a generator that was
    dropped is closed by a task of the loop, a fixture may end in another task than it began in, and a pool's threads
    take turns. An `ExitStack` leaves from another frame, and gets what its task or thread has entered last; if that is
    nothing, what anybody has. To be called by `__enter__` and `__exit__` themselves, which the frame is counted from.
    """

    def __init__(self) -> None:
        self._entries: list[tuple[FrameType, object, T]] = []

    def push(self, entered: T) -> T:
        """The caller has entered it."""
        self._entries.append((sys._getframe(2), _caller(), entered))
        return entered

    def pop(self) -> T:
        """What the caller leaves now."""
        frame, caller = sys._getframe(2), _caller()
        while True:
            latest_first = reversed(self._entries.copy())
            entry = max(latest_first, key=lambda entry: (entry[0] is frame, entry[1] == caller))
            with suppress(ValueError):  # another thread has left it meanwhile
                self._entries.remove(entry)
                return entry[2]


def _caller() -> object:
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no loop runs here
        task = None
    return threading.get_ident() if task is None else weakref.ref(task)


def is_async(function: Callable[..., Any]) -> bool:
    """Whether calling it gives something to await."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(getattr(function, "__call__", None))  # noqa: B004


async def invoke(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function of either colour from asynchronous code: a plain one runs in a thread, and stops no loop."""
    if is_async(function):
        return await function(*arguments)
    result = await run_in_thread(functools.partial(function, *arguments))
    return await result if inspect.isawaitable(result) else result
