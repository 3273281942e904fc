"""Record which stack frame holds each lease, and who makes each call on the private loop.

A lease belongs to the frame whose `with` statement releases it. It cannot be released while that frame waits. A frame
is more precise than a thread, a task or a context: those also include the consumer of a suspended generator, and tasks
that the holder starts but never awaits.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import weakref
from collections.abc import Iterator
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from types import FrameType
from typing import Any

_ENTER = ("__enter__", "__aenter__")

# Weak, so that an abandoned task can still be garbage collected and release its leases. Keyed by the frame's `id`.
_by_frame: dict[int, tuple[weakref.ref[FrameLease], ...]] = {}
_held: set[object] = set()
_inherited: ContextVar[tuple[object, ...]] = ContextVar("runstate_leases", default=())


class FrameLease:
    """A context manager that records that the calling code holds a lease until the end of the block.

    Inside an `__enter__` method or a `contextmanager` generator, the lease belongs to the frame that entered that
    context manager. It belongs to no frame if it was entered without a `with` statement, as by an `ExitStack`, because
    another thread may then exit it.
    """

    def __init__(self, lease: object | None) -> None:
        """With None, the block records nothing."""
        self.lease = lease
        self._frame: FrameType | None = None

    def __enter__(self) -> None:
        if self.lease is None:
            return
        _inherited.set((*(lease for lease in inherited_leases() if lease is not self.lease), self.lease))
        _held.add(self.lease)
        frame = self._frame = _owner(sys._getframe(1))
        if frame is not None:
            _by_frame[id(frame)] = (*_by_frame.get(id(frame), ()), weakref.ref(self))

    def __exit__(self, *exception: object) -> None:
        _held.discard(self.lease)
        frame, self._frame = self._frame, None
        if frame is not None and (others := [ref for ref in _by_frame.pop(id(frame), ()) if ref() not in (self, None)]):
            _by_frame[id(frame)] = tuple(others)


def _owner(frame: FrameType | None) -> FrameType | None:
    while frame is not None and (frame.f_code.co_name in _ENTER or _is_contextlib_enter(frame.f_back)):
        frame = frame.f_back
    # A `with` statement does not put these names into the code object, but an explicit call does.
    if frame is None or _ENTER[0] in frame.f_code.co_names or _ENTER[1] in frame.f_code.co_names:
        return None
    return frame


def _is_contextlib_enter(frame: FrameType | None) -> bool:
    return frame is not None and frame.f_code.co_name in _ENTER and frame.f_globals.get("__name__") == "contextlib"


def leases_of(frame: FrameType) -> list[Any]:
    """Return the leases that a frame holds, outermost first."""
    return [entry.lease for ref in _by_frame.get(id(frame), ()) if (entry := ref()) is not None]


def inherited_leases() -> list[Any]:
    """Return the held leases under which the current context was created or runs. Their holders may not wait for it."""
    return [lease for lease in _inherited.get() if lease in _held]


def is_held(lease: object) -> bool:
    """Return whether a lease's block is still open."""
    return lease in _held


def stack(frame: FrameType | None) -> Iterator[FrameType]:
    """Iterate over a frame and its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


@dataclass(frozen=True, eq=False)
class Caller:
    """The code that waits for a call in another thread.

    Add it to a future as a done callback to record that it waits for that future, without a timeout.

    Attributes:
        thread: The identifier of the thread, if the call blocks it.
        leases: The leases on that thread's stack. They are read at once, because a greenlet's stack is hidden later.
        task: The asyncio task, if there is one.
    """

    thread: int | None
    leases: tuple[Any, ...]
    task: weakref.ref[asyncio.Task[Any]] | None

    def __call__(self, future: object) -> None:
        """Do nothing: the callback only marks the future."""


CALLER: ContextVar[Caller | None] = ContextVar("runstate_caller", default=None)


def call_context(*, blocking: bool) -> Context:
    """Return the context for a call on the private loop. It names the caller while this process holds any lease.

    Args:
        blocking: Whether the caller blocks its thread, instead of awaiting the call.
    """
    context = copy_context()
    if _held:
        context.run(CALLER.set, current_caller(blocking=blocking))
    return context


def current_caller(*, blocking: bool) -> Caller:
    """Describe the calling code. `blocking` is whether it is about to block its thread, instead of awaiting."""
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no loop runs here
        task = None
    reference = None if task is None else weakref.ref(task)
    if not blocking:
        return Caller(None, (), reference)
    frames = [frame for frame in stack(sys._getframe(1)) if id(frame) in _by_frame]
    leases = tuple(lease for frame in frames for lease in leases_of(frame))
    if task is not None:  # under gevent, the task of another greenlet can appear to run here
        root = getattr(task.get_coro(), "cr_frame", None)
        reference = reference if any(frame is root for frame in stack(sys._getframe(1))) else None
    return Caller(threading.get_ident(), leases, reference)
