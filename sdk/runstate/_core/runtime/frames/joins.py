"""Find out what a suspended task or a blocked thread waits for, to warn of code that a pause or a replay breaks.

Like `awaiters`, this reads private attributes of `asyncio`. A wait that it does not recognize causes no warning.
"""

from __future__ import annotations

import asyncio
import math
import sys
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED
from itertools import islice
from types import FrameType
from typing import Any

from runstate._core.runtime.frames import frame_leases
from runstate._core.runtime.frames.awaiters import BLOCKING_CALL_DEPTH, coroutines, frame_values, is_in, module_of

UNKNOWN_INTERNALS = (AttributeError, LookupError, RuntimeError, TypeError, ValueError)

_ASYNC_PACKAGES = ("asyncio", "anyio", "contextlib")
_SYNCHRONIZING = ("asyncio.locks", "asyncio.queues")


def leaves(task: asyncio.Task[Any], *, is_timed: bool = False) -> Iterator[tuple[asyncio.Task[Any], bool]]:
    """Yield the tasks that a task waits for in the end, each with whether the program limits that wait by a timer."""
    chain = _own_chain(task)
    is_timed = is_timed or any(_has_timer(*each) for each in chain)
    joined = [] if is_in_sdk(task) else [each for each in _joined_by(task) if not each.done()]
    for each in joined:
        yield from leaves(each, is_timed=is_timed)
    if not joined:
        yield task, is_timed


def is_in_sdk(task: asyncio.Task[Any]) -> bool:
    """Return whether a task is suspended in a call of the SDK."""
    packages = (_package(frame) for _, frame in reversed(list(coroutines(task.get_coro()))))
    return next((each for each in packages if each not in _ASYNC_PACKAGES), None) == "runstate"


def find_plain_work(task: asyncio.Task[Any]) -> FrameType | None:
    """Return the outermost frame of a task that waits for a timer or I/O, and not for the SDK or other tasks."""
    frames = [frame for _, frame in _own_chain(task) if _package(frame) != "runstate"]
    if not frames or getattr(task, "_fut_waiter", None) is None or is_in_sdk(task) or _joined_by(task):
        return None
    # Another branch may hold the lock or fill the queue. The sockets of httpx also wait for an event.
    if module_of(frames[-1]) in _SYNCHRONIZING and not any(_package(each).startswith("httpcore") for each in frames):
        return None
    return frames[0]


def takes_results_as_they_come(thread: threading.Thread) -> bool:
    """Return whether a thread is blocked until the first of several others has a result."""
    top = sys._current_frames().get(thread.ident or 0)
    return any(
        is_in(frame, "queue", "get")
        or is_in(frame, "concurrent.futures._base", "as_completed")
        or (is_in(frame, "concurrent.futures._base", "wait") and frame.f_locals.get("return_when") == FIRST_COMPLETED)
        for frame in islice(frame_leases.stack(top), BLOCKING_CALL_DEPTH)
    )


def _package(frame: FrameType) -> str:
    return module_of(frame).partition(".")[0]


def _own_chain(task: asyncio.Task[Any]) -> list[tuple[Any, FrameType]]:
    """Return a task's coroutines and their frames, without those of the SDK's call in which it is suspended."""
    chain = list(coroutines(task.get_coro()))
    if is_in_sdk(task):
        while chain and _package(chain[-1][1]) in ("runstate", *_ASYNC_PACKAGES):
            inner = chain.pop()
            if is_in(inner[1], "asyncio.tasks", "wait_for") and chain and _package(chain[-1][1]) != "runstate":
                return [*chain, inner]  # it awaits the call in the same task
    return chain


def _joined_by(task: asyncio.Task[Any]) -> list[asyncio.Task[Any]]:
    awaited = [getattr(task, "_fut_waiter", None)]
    for _, frame in coroutines(task.get_coro()):
        names = frame.f_locals if _package(frame) in _ASYNC_PACKAGES else {}
        if is_in(frame, "asyncio.tasks", "wait_for", "_wait"):
            awaited += [names.get("fut"), *names.get("fs", ())]
        elif frame.f_code.co_name in ("__aexit__", "_aexit"):  # of a task group
            awaited += getattr(names.get("self"), "_tasks", ())
    return [each for each in _tasks_in(awaited) if each is not task]


def _tasks_in(futures: Iterable[Any]) -> Iterator[asyncio.Task[Any]]:
    for future in futures:
        if isinstance(future, asyncio.Task):
            yield future
        elif asyncio.isfuture(future):
            yield from _tasks_in(getattr(future, "_children", ()))  # of `asyncio.gather`


def _has_timer(coroutine: Any, frame: FrameType) -> bool:
    if is_in(frame, "asyncio.tasks", "wait_for", "_wait"):
        return frame.f_locals["timeout"] is not None
    timeouts = (timeout for _, timeout in frame_values(coroutine) if timeout is not None)
    return any(map(_has_deadline, timeouts))


def _has_deadline(timeout: Any) -> bool:
    deadline = timeout.when() if hasattr(timeout, "when") else getattr(timeout, "deadline", None)
    return deadline is not None and deadline < math.inf
