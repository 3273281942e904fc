"""OS threads, locks and waits that work both with and without gevent's monkey patches.

gevent turns threads into greenlets, which share one OS thread. That does not suit the SDK's event loops: asyncio would
report them as running in every greenlet, and a greenlet that computes would stop the lease renewals. The loops
therefore always get OS threads, while callers wait in a way that lets other greenlets run.

Patches are looked up at each use, because a program can apply them after it has imported the SDK. The SDK never imports
gevent itself.
"""

from __future__ import annotations

import _thread
import os
import sys
import threading
from _queue import SimpleQueue  # gevent replaces `queue.SimpleQueue`
from collections.abc import Callable
from contextlib import suppress
from typing import Any

# The lock for state that callers share with the SDK's threads. gevent does not replace this type. It does not exclude
# greenlets of one thread from each other, so never wait or do network I/O while holding it.
Lock = _thread.RLock


def _original(name: str) -> Any:
    monkey = sys.modules.get("gevent.monkey")
    return getattr(_thread, name) if monkey is None else monkey.get_original("_thread", name)


thread_id: Callable[[], int] = _original("get_ident")
_allocate_lock: Callable[[], _thread.LockType] = _original("allocate_lock")
_start_new_thread = _original("start_new_thread")


def uses_gevent() -> bool:
    """Return whether gevent has patched this process."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and (monkey.is_module_patched("socket") or monkey.is_module_patched("threading"))


class Latch:
    """A one-time wake-up from any thread for the thread or greenlet that created it.

    Unlike `threading.Event`, it is safe against Ctrl-C at any point.
    """

    def __init__(self) -> None:
        self._held = _allocate_lock()
        self._held.acquire()

    def open(self) -> None:
        """Wake the waiter. Call this at most once."""
        self._held.release()

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the latch opens, and return False on timeout. Do not wait again after it has returned True."""
        return self._held.acquire(timeout=-1 if timeout is None else min(max(timeout, 0), threading.TIMEOUT_MAX))


class _GreenletLatch(Latch):
    def __init__(self) -> None:
        self._loop = sys.modules["gevent"].get_hub().loop
        self._opened = sys.modules["gevent.event"].Event()

    def open(self) -> None:
        with suppress(ValueError):  # the waiter gave up, and its thread has ended
            self._loop.run_callback_threadsafe(self._opened.set)

    def wait(self, timeout: float | None = None) -> bool:
        # Without an active watcher, gevent concludes that nothing can wake the greenlet, and raises LoopExit.
        with self._loop.async_() as watcher:
            watcher.start(lambda: None)
            return bool(self._opened.wait(None if timeout is None else min(max(timeout, 0), threading.TIMEOUT_MAX)))


def new_latch() -> Latch:
    """Return a latch that blocks only the calling greenlet under gevent, and otherwise the calling thread."""
    return _GreenletLatch() if uses_gevent() else Latch()


def start_thread(target: Callable[[], object], name: str) -> None:
    """Run `target` in a new OS thread that does not delay process exit."""
    if uses_gevent():
        try:
            inbox = _idle.pop()
        except IndexError:
            inbox = SimpleQueue()
            _start_new_thread(_serve, (inbox,))
        inbox.put(target)
        return

    def run() -> None:
        target()
        if uses_gevent():  # patched in the meantime: `threading` no longer knows this thread, and fails if it ends
            Latch().wait()

    threading.Thread(target=run, name=name, daemon=True).start()


# Under gevent, threads are reused and never end. Each has its own hub, and a thread that dismantles its greenlets while
# the interpreter shuts down can crash the process.
_idle: list[SimpleQueue[Callable[[], object]]] = []
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_idle.clear)


def _serve(inbox: SimpleQueue[Callable[[], object]]) -> None:
    while True:
        inbox.get()()
        _idle.append(inbox)


def greenlet_starter() -> Callable[[Callable[[], object]], None]:
    """Return a function with which any thread can start a greenlet in this thread. Call this only under gevent."""
    gevent = sys.modules["gevent"]
    loop = gevent.get_hub().loop
    return lambda target: loop.run_callback_threadsafe(gevent.spawn, target)
