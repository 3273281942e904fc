"""The private event loop: a daemon thread that runs all requests and lease renewals of the process.

Because it is separate, a caller that blocks or computes cannot delay a renewal. Callers submit a coroutine with
`run_async` from another event loop, or with `run_sync` from synchronous code.

When a caller is cancelled or interrupted by Ctrl-C, it cancels the coroutine and waits for it to end. A result that can
no longer be delivered is passed to `undelivered`. Coroutines must therefore end promptly on cancellation, and leave any
cleanup request to `PrivateLoop.spawn`. A call that must complete regardless, such as a release, uses `shield=True`: it
outlives its caller, and the process waits for it at exit.

The thread starts on first use, and a forked process starts its own. At exit, background tasks get `EXIT_SECONDS` to
finish. All calls are then cancelled, and the `last_requests` are sent.

Callbacks cross threads in batches, because waking an event loop costs two system calls and a thread switch.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import threading
from _queue import SimpleQueue  # gevent replaces `queue.SimpleQueue`
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any

from runstate._core.runtime import clock, frame_leases, native, reporting, worker_loop
from runstate._core.runtime.signals import call_in
from runstate.errors import UnavailableError

type Call[T] = Coroutine[Any, Any, T]
type Callback = Callable[[], object]

EXIT_SECONDS = 3.0  # time for background requests to finish at process exit
LAST_REQUESTS_SECONDS = 2.0
CUT_OFF_SECONDS = 5.0  # for which the exit hides that from a daemon thread
CANCEL_SECONDS = 1.0  # how long Ctrl-C waits for a cancelled call to end
DRAIN_MAX = 512  # callbacks per iteration of the loop, so that renewals run during a burst of calls

logger = logging.getLogger("runstate")


async def run_async[T](call: Call[T], undelivered: Callable[[T], None] | None = None, *, shield: bool = False) -> T:
    """Run a coroutine on the private loop, and await its result from another event loop.

    Args:
        call: The coroutine.
        undelivered: Called on the private loop with the result, if the caller is gone before it can receive it.
        shield: Keep the call running if the caller is cancelled.
    """
    try:
        loop = running_loop()
    except RuntimeError:
        _detach_or_close(call, shield)
        raise
    done: asyncio.Future[None] = loop.create_future()
    notified = False

    def notify() -> None:
        nonlocal notified
        notified = True
        if not done.done():
            done.set_result(None)

    pending = _CrossThreadCall(call, undelivered, shield, notify, loop)
    try:
        pending.begin()
        await done
        return pending.result()
    except BaseException as error:
        pending.abandon()
        if isinstance(error, asyncio.CancelledError) and not (shield or notified):  # a closed coroutine cannot await
            done = loop.create_future()
            await done
        raise


def run_sync[T](call: Call[T], undelivered: Callable[[T], None] | None = None, *, shield: bool = False) -> T:
    """Run a coroutine on the private loop, and block until it ends. The arguments are those of `run_async`."""
    done = native.new_latch()
    pending = _CrossThreadCall(call, undelivered, shield, done.open, None)
    try:
        pending.begin()
        if not done.wait(worker_loop.PATIENCE_SECONDS if worker_loop.would_warn() else None):
            worker_loop.warn_if_blocking(
                "a synchronous call that waits for the cluster", "the call's async form, or `asyncio.to_thread`"
            )
            done.wait()
        return pending.result()
    except BaseException:
        pending.abandon()
        if not (shield or pending.ended):
            done.wait(CANCEL_SECONDS)
        raise


def running_loop() -> asyncio.AbstractEventLoop:
    """Return the running loop. Raises RuntimeError, with a remedy, under another async library."""
    with suppress(RuntimeError):
        return asyncio.get_running_loop()
    raise RuntimeError("no running event loop of asyncio; trio is not supported, so use asyncio or the blocking API")


class _CrossThreadCall[T]:
    """A call on the private loop whose caller waits in another thread and can abandon it at any time."""

    def __init__(
        self,
        call: Call[T],
        undelivered: Callable[[T], None] | None,
        shield: bool,
        notify: Callable[[], None],
        caller_loop: asyncio.AbstractEventLoop | None,
    ) -> None:
        """`notify` wakes the caller. It runs on `caller_loop`, or on the private loop if the caller blocks."""
        self._private = private_loop()
        if native.thread_id() == self._private.thread_id:
            _detach_or_close(call, shield)
            raise RuntimeError(
                "cannot call the client from its background thread, such as in a signal callback, because the thread "
                "would wait for itself; make the call from another thread"
            )
        if self._private.cancelled_at is not None:
            call.close()
            raise self._private.closed_error()
        self._call = call
        self._undelivered = undelivered
        self._shield = shield
        self._notify = notify
        self._caller_loop = caller_loop
        self.ended = self._abandoned = False
        self._task: asyncio.Task[T] | None = None

    def begin(self) -> None:
        """Schedule the call. Ctrl-C often lands here, so call this inside the `try` block that calls `abandon`."""
        context = frame_leases.call_context(blocking=self._caller_loop is None)
        self._private.inbox.put(partial(context.run, self._begin))

    def _begin(self) -> asyncio.Task[T]:
        task = self._task = self._private.loop.create_task(self._call)
        if self._shield:
            self._private.track(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[T]) -> None:
        if task.cancelled() or task.exception() is not None:
            self._undelivered = None  # there is no result to dispose of
        self.ended = True
        if self._caller_loop is None:
            self._notify()
        else:
            self._private.outbox.put(self._caller_loop, self._notify, self._dispose_result)
        if self._abandoned:
            self._dispose_result()

    def _dispose_result(self) -> None:
        undelivered, self._undelivered = self._undelivered, None
        if undelivered is not None:
            undelivered(self.result())

    def result(self) -> T:
        """Return the result of the finished call, or raise its exception."""
        task = self._task
        assert task is not None
        if task.cancelled():
            raise self._private.closed_error()
        return task.result()

    def abandon(self) -> None:
        """Give up on the result, and cancel the call unless `shield` is set."""
        if not self.ended or self._undelivered is not None:
            self._private.post(self._abandon)

    def _abandon(self) -> None:
        task = self._task or self._begin()  # the caller may have been interrupted before `begin`
        self._abandoned = True
        if self.ended:
            self._dispose_result()
        elif not self._shield:
            task.cancel()


def _detach_or_close(call: Call[Any], shield: bool) -> None:
    """Dispose of a call that cannot be waited for in this thread.

    The garbage collector can finalize an unfinished coroutine in any thread, and its leases must still be released.
    """
    if shield:
        spawn_threadsafe(call)
    else:
        call.close()


# ---------------------------------------------------------------------- the loop and its thread


class PrivateLoop:
    """The private event loop, with its thread and background tasks."""

    loop: asyncio.AbstractEventLoop
    thread_id: int
    inbox: Inbox
    outbox: Outbox
    cancelled_at: float | None = None  # when the exit of the process cancelled its calls

    def __init__(self) -> None:
        self.last_requests: set[Callable[[], Call[None]]] = set()  # a forked child has none of them
        self._background: set[asyncio.Task[Any]] = set()
        self._daemons: set[asyncio.Task[Any]] = set()
        self._cancelled: set[asyncio.Task[Any]] = set()
        self._pauses: set[asyncio.Future[None]] = set()
        self._failure: Exception | None = None
        self._stopped = native.Latch()
        started = native.Latch()  # blocks other greenlets too, so that none starts a second loop
        native.start_thread(lambda: self._run(started), "runstate")
        started.wait()
        if self._failure is not None:
            raise self._failure

    def _run(self, started: native.Latch) -> None:
        try:
            # Bypass the event loop policy: a loop implementation that the program installed may not be fork-safe.
            # Create the loop in this thread, because gevent ties its sockets to the thread that creates them.
            self.loop = _EventLoop()
            self.thread_id = native.thread_id()
            self.inbox = Inbox(self.loop)
            self.outbox = Outbox(self.loop)
        except Exception as error:  # for example, no file descriptor is free
            self._failure = error
            return
        finally:
            started.open()
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()
        self.loop.close()
        self._stopped.open()

    def post(self, callback: Callable[[], object]) -> None:
        """Run a callback on this loop before any later `run_async` or `run_sync`, unless it is closed. Thread-safe."""
        with suppress(RuntimeError):
            self.inbox.put(partial(copy_context().run, callback))

    def spawn(self, call: Call[Any]) -> asyncio.Task[Any]:
        """Run `call` in the background and log a failure. Shutdown waits for it. Call this on the private loop."""
        task = self.loop.create_task(call)
        self.track(task)
        task.add_done_callback(_log_failure)
        return task

    def track(self, task: asyncio.Task[Any]) -> None:
        """Make shutdown wait for the task."""
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    def spawn_daemon(self, call: Call[Any]) -> asyncio.Task[Any]:
        """Like `spawn`, but shutdown cancels the task without waiting for it to finish."""
        task = self.loop.create_task(call)
        self._daemons.add(task)
        task.add_done_callback(self._daemons.discard)
        task.add_done_callback(_log_failure)
        return task

    async def pause(self, seconds: float) -> None:
        """Sleep before a retry. `drain` ends the sleep, so that the request gets another attempt before shutdown."""
        ended: asyncio.Future[None] = self.loop.create_future()
        self._pauses.add(ended)
        try:
            await asyncio.wait([ended], timeout=seconds)
        finally:
            self._pauses.discard(ended)

    async def drain(self, within_seconds: float) -> None:
        """Wait up to `within_seconds` for the current background tasks."""
        while self._pauses:
            self._pauses.pop().set_result(None)
        if self._background:
            await asyncio.wait(set(self._background), timeout=within_seconds)

    def closed_error(self) -> UnavailableError:
        """Return the error of a cancelled call. At exit, a daemon thread first waits, so that it ends unaware of it."""
        if self.cancelled_at is not None and threading.current_thread().daemon:
            native.Latch().wait(max(0, self.cancelled_at + CUT_OFF_SECONDS - clock.monotonic()))
        error = UnavailableError("the client was closed during the call; the call may have been applied")
        error.outcome_unknown = True
        return error

    def close(self) -> None:
        """Drain the background tasks, cancel all other tasks and stop the thread."""
        call_in(self.loop, self.loop.create_task, self._shut_down())
        self._stopped.wait(EXIT_SECONDS + 1.0 + LAST_REQUESTS_SECONDS)

    async def _shut_down(self) -> None:
        await self.drain(EXIT_SECONDS)
        self.cancelled_at = clock.monotonic()
        reporting.note_exit()
        await self._cancel_others()
        if self.last_requests:
            for send in list(self.last_requests):
                self.spawn(send())
            await self.drain(LAST_REQUESTS_SECONDS)
            await self._cancel_others()
        for close in _closers:
            await close()
        self.loop.stop()

    async def _cancel_others(self) -> None:
        others = asyncio.all_tasks() - {asyncio.current_task()}
        self._cancelled |= others  # a task may have the last reference to a client, which must live until it is closed
        for task in others:
            task.cancel()
        if others:
            await asyncio.wait(others, timeout=1.0)


class _EventLoop(asyncio.SelectorEventLoop):
    """Resolves each host name in a new thread, because Python closes all thread pools when the main thread ends."""

    def __init__(self) -> None:
        super().__init__()
        self._spare: SimpleQueue[Callable[[], None]] = SimpleQueue()  # for when no new thread can be started
        native.start_thread(self._serve_spare, "runstate-dns")

    def time(self) -> float:
        return clock.monotonic()

    def _serve_spare(self) -> None:
        while True:
            self._spare.get()()

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        outcome = self.create_future()

        def run() -> None:
            try:
                settle = partial(outcome.set_result, func(*args))
            except Exception as error:
                settle = partial(outcome.set_exception, error)
            call_in(self, lambda: outcome.done() or settle())

        try:
            native.start_thread(run, "runstate-dns")
        except RuntimeError:
            self._spare.put(run)
        return outcome


def _log_failure(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.warning("a background request failed: %s", error)


_lock = native.Lock()
_instance: PrivateLoop | None = None
_closers: list[Callable[[], Call[None]]] = []
# Loops inherited through fork. Keep them referenced: closing one would alter the selector that the parent still uses.
_inherited: list[PrivateLoop | None] = []


def private_loop() -> PrivateLoop:
    """Return this process's private loop, starting it on first use."""
    global _instance
    private = _instance
    if private is None:
        with _lock:
            private = _instance = _instance or PrivateLoop()
    return private


def spawn_threadsafe(call: Call[Any]) -> None:
    """Run `call` in the background, or discard it if the loop is not running. Safe from any thread at any time."""
    private = _instance
    if private is None or not call_in(private.loop, private.spawn, call):
        call.close()


def at_exit(close: Callable[[], Call[None]]) -> None:
    """Register a coroutine function to run on the private loop before the loop stops."""
    _closers.append(close)


def _shut_down() -> None:
    global _instance
    if _instance is not None:
        _instance.close()
        _instance = None


def _reset_after_fork() -> None:
    global _instance, _lock
    _lock = native.Lock()
    _inherited.append(_instance)
    _instance = None


atexit.register(_shut_down)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)


# ---------------------------------------------------------------------- wake-ups


class Inbox:
    """Runs callbacks from any thread on one loop, in order. Those that arrive before it wakes share the wake-up.

    It has no lock, and Ctrl-C at any point of `put` can only cause a superfluous wake-up.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._callbacks: deque[Callback] = deque()
        self._round = 0  # the next call of `_drain`
        self._requested_round = -1

    def put(self, callback: Callback) -> None:
        """Schedule a callback. Raises RuntimeError if the loop is closed."""
        self._callbacks.append(callback)
        next_round = self._round
        if self._requested_round != next_round or self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._drain)
            self._requested_round = next_round

    def _drain(self) -> None:
        self._round += 1
        _run_all([self._callbacks.popleft() for _ in range(min(len(self._callbacks), DRAIN_MAX))])
        if self._callbacks and self._requested_round != self._round:
            self._requested_round = self._round
            self._loop.call_soon(self._drain)


class Outbox:
    """Wakes each other loop once for all callbacks from one iteration of this loop. Use it only on this loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._pending: dict[asyncio.AbstractEventLoop, list[tuple[Callback, Callback]]] = {}

    def put(self, target: asyncio.AbstractEventLoop, callback: Callback, if_closed: Callback) -> None:
        """Schedule `callback` on `target`. If that loop is closed, call `if_closed` on this one instead."""
        if not self._pending:
            self._loop.call_soon(self._flush)
        self._pending.setdefault(target, []).append((callback, if_closed))

    def _flush(self) -> None:
        pending, self._pending = self._pending, {}
        for target, entries in pending.items():
            if not call_in(target, _run_all, [callback for callback, _ in entries]):
                _run_all(if_closed for _, if_closed in entries)


def _run_all(callbacks: Iterable[Callback]) -> None:
    for callback in callbacks:
        try:
            callback()
        except Exception:
            logger.exception("a callback of the client raised an exception")
