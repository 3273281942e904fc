"""The private event loop: one daemon thread in which all requests and renewals of the process run.

A caller that blocks or computes therefore never keeps a lease from being renewed. There are two ways in, and both take
a coroutine that is written for this loop: `awaited` from any other loop, `waited` from plain code. A caller that goes
away (its task is cancelled, Ctrl-C) cancels the coroutine, and waits until it has ended; what it had just brought,
which nobody will take any more, goes to `undelivered`. So a coroutine for this loop must end at once when it is
cancelled: what has to be told to the server then is left to `background`. A call that must be made in any case, such as
a hand-back, is made with `insist`: it goes on when its caller goes, and the process waits for it.

The thread starts with the first call. A forked process starts its own; at the exit of the process, what runs in the
background has a few seconds to end.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from runstate.errors import UnavailableError
from runstate.signals import call_in

T = TypeVar("T")
Call = Coroutine[Any, Any, T]

logger = logging.getLogger("runstate")

EXIT_SECONDS = 3.0  # for what is still told to the server when the process ends
CANCEL_SECONDS = 1.0  # for which Ctrl-C waits until a call has ended


class PrivateLoop:
    """The loop, its thread, and what runs in its background."""

    def __init__(self) -> None:
        # By name: another kind of loop that a program has set up for itself need not bear a fork.
        self.loop = asyncio.SelectorEventLoop()
        self._background: set[asyncio.Task[Any]] = set()
        self._daemons: set[asyncio.Task[Any]] = set()
        self.thread = threading.Thread(target=self._run, name="runstate", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()

    def spawn(self, call: Call[Any]) -> None:
        """Run it to its end, whoever goes. From this loop alone; a failure is logged."""
        task = self.loop.create_task(call)
        self.track(task)
        task.add_done_callback(_log_failure)

    def track(self, task: asyncio.Task[Any]) -> None:
        """Let it end before the loop does."""
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    def spawn_daemon(self, call: Call[Any]) -> None:
        """Run it for as long as the loop runs; nobody waits for its end. From this loop alone."""
        task = self.loop.create_task(call)
        self._daemons.add(task)
        task.add_done_callback(self._daemons.discard)
        task.add_done_callback(_log_failure)

    async def drain(self, within_seconds: float) -> None:
        """Wait for all that runs in the background now, but not longer than that."""
        if self._background:
            await asyncio.wait(set(self._background), timeout=within_seconds)

    def close(self) -> None:
        """End what runs, and the thread."""
        call_in(self.loop, self.loop.create_task, self._shut_down())
        self.thread.join(EXIT_SECONDS + 1.0)
        if not self.thread.is_alive():
            self.loop.close()

    async def _shut_down(self) -> None:
        await self.drain(EXIT_SECONDS)
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        if others:
            await asyncio.wait(others, timeout=1.0)
        for close in _closers:
            await close()
        self.loop.stop()


def _log_failure(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.warning("not done in the background: %s", error)


_lock = threading.Lock()
_instance: PrivateLoop | None = None
_closers: list[Callable[[], Call[None]]] = []
# What a fork inherited, and nobody may touch: to close it would reach into the parent's.
_inherited: list[PrivateLoop | None] = []


def private_loop() -> PrivateLoop:
    """This process's, started now if it is the first use."""
    global _instance
    home = _instance
    if home is None:
        with _lock:
            home = _instance = _instance or PrivateLoop()
    return home


def spawn_threadsafe(call: Call[Any]) -> None:
    """Have it run in the background if the loop runs at all. From any thread, at any moment."""
    home = _instance
    if home is None or not call_in(home.loop, home.spawn, call):
        call.close()


def at_exit(close: Callable[[], Call[None]]) -> None:
    """Have that run on the private loop before it ends."""
    _closers.append(close)


def _shut_down() -> None:
    global _instance
    if _instance is not None:
        _instance.close()
        _instance = None


def _reset_after_fork() -> None:
    global _instance, _lock
    _lock = threading.Lock()
    _inherited.append(_instance)
    _instance = None


atexit.register(_shut_down)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)


class _CrossThreadCall(Generic[T]):
    """One call on the private loop, and the one who waits for it elsewhere, and may go at any moment."""

    def __init__(
        self, call: Call[T], undelivered: Callable[[T], None] | None, insist: bool, notify: Callable[[], bool]
    ) -> None:
        """notify: tells the caller of the end, in this loop's thread; False when the caller is no more."""
        self._private = private_loop()
        if threading.current_thread() is self._private.thread:
            _detach_or_close(call, insist)
            raise RuntimeError("this runs in the client's own thread, which must not wait for itself")
        self._call = call
        self._undelivered = undelivered
        self._insist = insist
        self._notify = notify
        self.ended = self._abandoned = False
        self._task: asyncio.Task[T] | None = None

    def begin(self) -> None:
        """Ctrl-C comes here more often than anywhere else, so whoever calls this must be ready to `leave`."""
        self._private.loop.call_soon_threadsafe(self._begin)

    def _begin(self) -> asyncio.Task[T]:
        task = self._task = self._private.loop.create_task(self._call)
        if self._insist:
            self._private.track(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[T]) -> None:
        if task.cancelled() or task.exception() is not None:
            self._undelivered = None  # it has brought nothing
        self.ended = True
        if not self._notify() or self._abandoned:
            self._dispose_result()

    def _dispose_result(self) -> None:
        undelivered, self._undelivered = self._undelivered, None
        if undelivered is not None:
            undelivered(self.result())

    def result(self) -> T:
        """After the end: what the call returned or raised."""
        task = self._task
        assert task is not None
        if task.cancelled():
            error = UnavailableError("the client was closed while the call was under way, and may have been applied")
            error.outcome_unknown = True
            raise error
        return task.result()

    def abandon(self) -> None:
        """Nobody will take the result. The call is to end soon, unless it insists."""
        if not self.ended or self._undelivered is not None:
            call_in(self._private.loop, self._abandon)

    def _abandon(self) -> None:
        task = self._task or self._begin()  # a caller that was interrupted may not have come as far
        self._abandoned = True
        if self.ended:
            self._dispose_result()
        elif not self._insist:
            task.cancel()


def _detach_or_close(call: Call[Any], insist: bool) -> None:
    """Nobody can wait for it here. Work that was left unfinished ends where it is found to be garbage, which may be in
    any thread, and has something to hand back all the same."""
    if insist:
        spawn_threadsafe(call)
    else:
        call.close()


async def run_async(call: Call[T], undelivered: Callable[[T], None] | None = None, *, insist: bool = False) -> T:
    """Await a coroutine that runs on the private loop, from any loop.

    undelivered: is given the result, on the private loop, when the caller goes and does not get it.
    insist: the call goes on when the caller goes.
    """
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        _detach_or_close(call, insist)
        raise
    arrival: asyncio.Future[None] = loop.create_future()

    def arrive() -> None:
        if not arrival.done():
            arrival.set_result(None)

    crossing = _CrossThreadCall(call, undelivered, insist, lambda: call_in(loop, arrive))
    try:
        crossing.begin()
        await asyncio.shield(arrival)
        return crossing.result()
    except BaseException as error:
        crossing.abandon()
        if isinstance(error, asyncio.CancelledError) and not insist:  # a caller that is closed cannot wait
            await arrival
        raise


def run_sync(call: Call[T], undelivered: Callable[[T], None] | None = None, *, insist: bool = False) -> T:
    """Wait, blocking this thread, for a coroutine that runs on the private loop. Arguments as of `awaited`."""
    arrival = threading.Lock()  # held until then; unlike an Event, it bears Ctrl-C at every moment
    arrival.acquire()

    def arrive() -> bool:
        arrival.release()
        return True

    crossing = _CrossThreadCall(call, undelivered, insist, arrive)
    try:
        crossing.begin()
        arrival.acquire()
        return crossing.result()
    except BaseException:
        crossing.abandon()
        if not (insist or crossing.ended):
            arrival.acquire(timeout=CANCEL_SECONDS)
        raise
