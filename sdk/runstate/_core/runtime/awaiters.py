"""Follow who waits for whom in this process, to find deadlocks and to warn of code that a pause or a replay breaks.

`blocked_leases` starts at the caller's task or thread, and follows futures and threads to the code that waits for them.
A link is *certain* if only a cancellation or an exception could end that wait earlier. A timeout, or a wait for the
first of several futures, makes it and all later links uncertain. The search runs on the private loop. That is safe,
because a certain waiter cannot move while the caller is blocked. `leaves` follows the links in the other direction.

Python has no public API for this before 3.14, so both read private attributes of `asyncio` and `concurrent.futures`.
Anything that they do not recognize ends the search, which can miss a deadlock or a warning but never invents one.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import gc
import inspect
import math
import sys
import threading
import weakref
from collections.abc import Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED
from contextlib import suppress
from dataclasses import dataclass
from itertools import dropwhile, islice
from types import FrameType
from typing import Any

from runstate._core.identity.definitions import closure
from runstate._core.runtime import clock, frame_leases

SCAN_SECONDS = 0.2  # how long a scan of all threads is reused
_BLOCKING_CALL_DEPTH = 4  # the most frames between a blocking call of the standard library and its lock
_TIMEOUT_TYPES = ("Timeout", "CancelScope")  # of asyncio, async-timeout and AnyIO

UNKNOWN_INTERNALS = (AttributeError, LookupError, RuntimeError, TypeError, ValueError)

_ASYNC_PACKAGES = ("asyncio", "anyio", "contextlib")
_SYNCHRONIZING = ("asyncio.locks", "asyncio.queues")


@dataclass(frozen=True)
class _Stack:
    """A thread's stack. If the thread runs an event loop, only the frames that wait for the loop count."""

    thread: int | None
    runs_loop: bool = False


Link = tuple[Any, bool]  # a caller, future, thread or stack that waits, and whether that is certain


def blocked_leases(caller: frame_leases.Caller) -> dict[Any, bool]:
    """Return the leases whose holders wait for the caller, each with whether that is certain."""
    found: dict[Any, bool] = {}
    links: list[Link] = [(caller, True)]
    seen: set[Link] = set()
    while links:
        link = node, certain = links.pop()
        if node is None or link in seen:
            continue
        seen.add(link)
        with suppress(AttributeError, LookupError, RuntimeError, ValueError):  # unknown internals, or changed meanwhile
            if isinstance(node, frame_leases.Caller):
                leases = [(lease, True) for lease in node.leases]
                waiters: list[Link] = [(node.task and node.task(), True), (_Stack(node.thread), True)]
            elif isinstance(node, _Stack):
                frames = _stack_frames(node)
                leases = [(lease, True) for frame in frames for lease in frame_leases.leases_of(frame)]
                waiters = [(each, True) for frame in frames for each in _completed_by(frame)]
            else:
                leases, unlimited = _task_leases(node) if isinstance(node, asyncio.Task) else ([], True)
                waiters = [(each, sure and unlimited) for each, sure in _waiters_of(node)]
            for lease, sure in leases:
                found[lease] = found.get(lease, False) or (certain and sure)
            links += [(each, certain and sure) for each, sure in waiters]
    return {lease: certain for lease, certain in found.items() if frame_leases.is_held(lease)}


# ---------------------------------------------------------------------- tasks and futures


def _task_leases(task: asyncio.Task[Any]) -> tuple[list[tuple[Any, bool]], bool]:
    """Return a task's leases, each with whether its block waits without a timeout, and whether the whole task does."""
    chain = list(_coroutines(task.get_coro()))
    found: list[tuple[Any, bool]] = []
    unlimited = True
    for index, (coroutine, frame) in reversed(list(enumerate(chain))):
        if _is_in(frame, "asyncio.tasks", "wait_for"):
            own = index > 0 and _module_of(chain[index - 1][1]).startswith("runstate.")  # reported with the wait
            unlimited = unlimited and (own or frame.f_locals["timeout"] is None)
            continue
        leases, inside = frame_leases.leases_of(frame), _blocks_inside_timeout(coroutine, frame)
        found += [(lease, unlimited and (inside is None or inside >= len(leases))) for lease in leases]
        unlimited = unlimited and inside is None
    return found, unlimited


def _coroutines(awaitable: Any) -> Iterator[tuple[Any, FrameType]]:
    """Iterate over a suspended coroutine and those that it awaits, with their frames."""
    while awaitable is not None:
        if type(awaitable).__name__ in ("async_generator_asend", "async_generator_athrow", "coroutine_wrapper"):
            awaitable = gc.get_referents(awaitable)[0]
        for kind, inner in (("cr", "cr_await"), ("ag", "ag_await"), ("gi", "gi_yieldfrom")):
            if (frame := getattr(awaitable, f"{kind}_frame", None)) is not None:
                yield awaitable, frame
                awaitable = getattr(awaitable, inner)
                break
        else:
            return


def _frame_values(coroutine: Any) -> Iterator[tuple[Any, Any]]:
    """Iterate over the values of a suspended frame, each with the timeout that it belongs to, or None.

    The value stack has the exit method of each open `with` block, outermost first. From Python 3.14, it has the
    function and the object separately.
    """
    for value in gc.get_referents(coroutine):
        manager = value.__self__ if inspect.ismethod(value) else value
        kind = type(manager)
        is_timeout = kind.__name__ in _TIMEOUT_TYPES and (hasattr(kind, "__aexit__") or hasattr(kind, "__exit__"))
        yield value, manager if is_timeout else None


def _blocks_inside_timeout(coroutine: Any, frame: FrameType) -> int | None:
    """Return how many of the SDK's `with` blocks a frame has opened inside its innermost timeout, or None."""
    count = None
    for value, timeout in _frame_values(coroutine):
        if timeout is not None:
            count = 0
        elif count is not None and (inspect.ismethod(value) or inspect.isfunction(value)):
            count += value.__name__ in ("__exit__", "__aexit__") and str(value.__module__).startswith("runstate.")
    return count


def _waiters_of(node: Any) -> Iterator[Link]:
    """Iterate over what waits for a future or a thread."""
    if asyncio.isfuture(node):
        callbacks = [entry[0] for entry in getattr(node, "_callbacks", None) or ()]
    else:
        callbacks = list(getattr(node, "_done_callbacks", ()))
        yield from _blocked_threads(int(clock.monotonic() / SCAN_SECONDS)).get(node, ())
    for callback in callbacks:
        yield _woken_by(callback, node)


def _woken_by(callback: Any, future: Any) -> Link:
    """Return what a future's callback completes or resumes, or None in its place if the callback is unknown."""
    if isinstance(callback, frame_leases.Caller):
        return callback, True
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.Task):
        return (owner if getattr(owner, "_fut_waiter", None) is future else None), True
    function = callback.func if isinstance(callback, functools.partial) else callback
    if not (getattr(function, "__module__", None) or "").startswith("asyncio."):
        return None, False
    name = function.__qualname__.replace(".<locals>", "")
    if name == "TaskGroup._on_task_done":
        return getattr(owner, "_on_completed_fut", None), True
    if name == "_run_until_complete_cb":
        return _Stack(future.get_loop()._thread_id, runs_loop=True), True
    if name in ("gather._done_callback", "shield._inner_done_callback"):
        return closure(function)["outer"], True
    if name == "_chain_future._call_set_state":
        return closure(function)["destination"], True
    if name == "_wait._on_completion":
        wait = closure(function)
        needed = wait["return_when"] != asyncio.FIRST_COMPLETED or wait["counter"] == 1
        return wait["waiter"], needed and wait["timeout_handle"] is None
    return None, False


# ---------------------------------------------------------------------- threads


def _stack_frames(stack: _Stack) -> list[FrameType]:
    frames = frame_leases.stack(None if stack.thread is None else sys._current_frames().get(stack.thread))
    if stack.runs_loop:
        return list(dropwhile(lambda frame: not _is_in(frame, "asyncio.base_events", "run_until_complete"), frames))
    return list(frames)


def _completed_by(frame: FrameType) -> Iterator[Any]:
    """Iterate over the futures and threads that end only after a frame returns."""
    if _is_in(frame, "concurrent.futures.thread", "run") and hasattr(frame.f_locals["self"], "future"):
        yield frame.f_locals["self"].future
    elif _is_in(frame, "threading", "_bootstrap_inner"):
        yield frame.f_locals["self"]
    elif _is_in(frame, "runstate._core.runtime.threads", "run"):
        yield closure(frame.f_locals["settle"])["outcome"]


@functools.lru_cache(maxsize=1)
def _blocked_threads(period: int) -> weakref.WeakKeyDictionary[Any, list[Link]]:
    """Return the stacks that wait for each future or thread. All calls in one `period` share a scan."""
    waiting: weakref.WeakKeyDictionary[Any, list[Link]] = weakref.WeakKeyDictionary()
    for thread, top in sys._current_frames().items():
        for frame in islice(frame_leases.stack(top), _BLOCKING_CALL_DEPTH):
            with suppress(LookupError, RuntimeError):  # the thread is entering or leaving the call
                for awaited, needed in _awaited_by(frame):
                    certain = needed and frame.f_locals["timeout"] is None
                    waiting.setdefault(awaited, []).append((_Stack(thread), certain))
    return waiting


def _awaited_by(frame: FrameType) -> list[tuple[Any, bool]]:
    """Return the futures or thread that a blocking call waits for, each with whether it needs that one to end."""
    if _is_in(frame, "threading", "join") or _is_in(frame, "concurrent.futures._base", "result", "exception"):
        return [(frame.f_locals["self"], True)] if frame.f_locals["self"] is not None else []
    if _is_in(frame, "concurrent.futures._base", "wait", "as_completed"):
        pending = [future for future in list(frame.f_locals["fs"]) if not future.done()]
        first = frame.f_locals.get("return_when", concurrent.futures.FIRST_COMPLETED)
        return [(future, first != concurrent.futures.FIRST_COMPLETED or len(pending) == 1) for future in pending]
    return []


# ---------------------------------------------------------------------- what a task or thread waits for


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
    packages = (_package(frame) for _, frame in reversed(list(_coroutines(task.get_coro()))))
    return next((each for each in packages if each not in _ASYNC_PACKAGES), None) == "runstate"


def find_plain_work(task: asyncio.Task[Any]) -> FrameType | None:
    """Return the outermost frame of a task that waits for a timer or I/O, and not for the SDK or other tasks."""
    frames = [frame for _, frame in _own_chain(task) if _package(frame) != "runstate"]
    if not frames or getattr(task, "_fut_waiter", None) is None or is_in_sdk(task) or _joined_by(task):
        return None
    # Another branch may hold the lock or fill the queue. The sockets of httpx also wait for an event.
    if _module_of(frames[-1]) in _SYNCHRONIZING and not any(_package(each).startswith("httpcore") for each in frames):
        return None
    return frames[0]


def takes_results_as_they_come(thread: threading.Thread) -> bool:
    """Return whether a thread is blocked until the first of several others has a result."""
    top = sys._current_frames().get(thread.ident or 0)
    return any(
        _is_in(frame, "queue", "get")
        or _is_in(frame, "concurrent.futures._base", "as_completed")
        or (_is_in(frame, "concurrent.futures._base", "wait") and frame.f_locals.get("return_when") == FIRST_COMPLETED)
        for frame in islice(frame_leases.stack(top), _BLOCKING_CALL_DEPTH)
    )


def _package(frame: FrameType) -> str:
    return _module_of(frame).partition(".")[0]


def _own_chain(task: asyncio.Task[Any]) -> list[tuple[Any, FrameType]]:
    """Return a task's coroutines and their frames, without those of the SDK's call in which it is suspended."""
    chain = list(_coroutines(task.get_coro()))
    if is_in_sdk(task):
        while chain and _package(chain[-1][1]) in ("runstate", *_ASYNC_PACKAGES):
            inner = chain.pop()
            if _is_in(inner[1], "asyncio.tasks", "wait_for") and chain and _package(chain[-1][1]) != "runstate":
                return [*chain, inner]  # it awaits the call in the same task
    return chain


def _joined_by(task: asyncio.Task[Any]) -> list[asyncio.Task[Any]]:
    awaited = [getattr(task, "_fut_waiter", None)]
    for _, frame in _coroutines(task.get_coro()):
        names = frame.f_locals if _package(frame) in _ASYNC_PACKAGES else {}
        if _is_in(frame, "asyncio.tasks", "wait_for", "_wait"):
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
    if _is_in(frame, "asyncio.tasks", "wait_for", "_wait"):
        return frame.f_locals["timeout"] is not None
    timeouts = (timeout for _, timeout in _frame_values(coroutine) if timeout is not None)
    return any(map(_has_deadline, timeouts))


def _has_deadline(timeout: Any) -> bool:
    deadline = timeout.when() if hasattr(timeout, "when") else getattr(timeout, "deadline", None)
    return deadline is not None and deadline < math.inf


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_in(frame: FrameType, module: str, *functions: str) -> bool:
    return frame.f_code.co_name in functions and _module_of(frame) == module
