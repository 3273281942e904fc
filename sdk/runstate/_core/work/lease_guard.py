"""Cancel a block of user code when its lease is lost.

In async code, the guard cancels the task, as `asyncio.timeout` does. Its own cancellation becomes a LeaseLostError at
the end of the block, and other cancellations propagate unchanged. Synchronous code cannot be cancelled: it checks the
lease's signal, and the error is raised at the end of the block.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import weakref
from contextlib import suppress
from types import FrameType
from typing import Any

from runstate._core.runtime.signals import call_in
from runstate._core.session.lease import Lease


class LeaseGuard:
    """Guards one `async with` block of one task.

    It refers to the task weakly, so that a task whose loop is gone can be garbage collected and release its leases.
    """

    def __init__(self, lease: Lease) -> None:
        """Start guarding the current task."""
        task = asyncio.current_task()
        assert task is not None
        self._task = weakref.ref(task)
        self._lease = lease
        self._cancelling = task.cancelling()
        self._cancelled = self._left = False
        self._remove = lease.signal.add_callback(self._on_lost)

    def _on_lost(self) -> None:
        task = self._task()
        if task is not None:
            call_in(task.get_loop(), self._cancel, task)

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        if not self._left:
            self._cancelled = True
            task.cancel()

    def leave(self, kind: type[BaseException] | None) -> bool:
        """Stop guarding, and return whether to raise LeaseLostError. `kind` is the block's exception type, if any."""
        self._left = True
        self._remove()
        if not self._cancelled:
            return kind is None and self._lease.is_lost
        task = self._task()
        outside = task is not None and task.uncancel() > self._cancelling  # an outside cancellation takes precedence
        return kind is None or (kind is asyncio.CancelledError and not outside)


class ContextStack[T]:
    """The open `with` blocks of a reentrant context manager that tasks and threads share.

    A block is identified by its stack frame, because one task or thread can enter it and another exit it. For example,
    the loop closes a dropped generator in a new task, a fixture can end in another task, and a generator can move
    between pool threads. An `ExitStack` exits from a different frame. It gets the latest entry of its own task or
    thread, or else the latest entry of any.

    Call `push` and `pop` directly from the enter and exit methods, because the frame is found by its depth.
    """

    def __init__(self) -> None:
        self._entries: list[tuple[FrameType, object, T]] = []

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy has no open blocks."""
        return ContextStack, ()

    def push(self, entered: T) -> T:
        """Record the value of the block being entered, and return it."""
        self._entries.append((sys._getframe(2), _caller(), entered))
        return entered

    def pop(self) -> T:
        """Remove and return the value of the block being exited."""
        frame, caller = sys._getframe(2), _caller()
        while True:
            latest_first = reversed(self._entries.copy())
            entry = max(latest_first, key=lambda entry: (entry[0] is frame, entry[1] == caller))
            with suppress(ValueError):  # another thread removed it first
                self._entries.remove(entry)
                return entry[2]


def _caller() -> object:
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no loop runs here
        task = None
    return threading.get_ident() if task is None else weakref.ref(task)
