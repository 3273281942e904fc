"""An unbounded pool of daemon threads, in which no function waits for another to return.

Only one thread is woken at a time. Before it runs a function, it wakes or starts the next thread if more are pending.
Functions that block therefore each get a thread, whereas a burst of short ones runs in a few, without thread switches.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from runstate._native import Latch, Lock, start_thread

IDLE_SECONDS = 5.0  # how long a thread waits for another function before it ends


class _Call(NamedTuple):
    run: Callable[[], None]
    reject: Callable[[RuntimeError], None]


class _Pool:
    def __init__(self) -> None:
        self._lock = Lock()
        self._pending: deque[_Call] = deque()
        self._idle: dict[Latch, bool] = {}  # the latest thread is reused first, so that the others can end
        self._waking = False  # a thread is on its way to `_pending`

    def submit(self, call: _Call) -> None:
        self._pending.append(call)
        try:
            self._wake_one()
        except BaseException:  # Ctrl-C must not leave later calls waiting for a thread that never comes
            self._waking = False
            raise

    def _wake_one(self) -> None:
        with self._lock:
            if self._waking or not self._pending:
                return
            self._waking = True
            if self._idle:
                self._idle.popitem()[0].open()
                return
        try:
            start_thread(self._serve, "runstate-work")
        except RuntimeError as error:  # the process has too many threads
            with self._lock:
                rejected = [self._pending.popleft() for _ in range(len(self._pending))]
                self._waking = False
            for call in rejected:
                call.reject(error)

    def _serve(self) -> None:
        while True:
            self._waking = False
            while self._run_next():
                if _pool is not self:  # the function forked, and this is the child
                    return
            if not self._sleep():
                return

    def _run_next(self) -> bool:
        with self._lock:
            if not self._pending:
                return False
            call = self._pending.popleft()
        self._wake_one()
        call.run()
        return True

    def _sleep(self) -> bool:
        """Wait to be woken, and return False if the thread should end instead."""
        woken = Latch()
        with self._lock:
            self._idle[woken] = True  # a call that is pending now has a thread on its way
        if woken.wait(IDLE_SECONDS):
            return True
        with self._lock:
            return not self._idle.pop(woken, False)


_pool = _Pool()


def submit(run: Callable[[], None], reject: Callable[[RuntimeError], None]) -> None:
    """Call `run` in a thread of the pool, or call `reject` if no thread can be started. Neither may raise."""
    _pool.submit(_Call(run, reject))


def _reset_after_fork() -> None:
    global _pool
    _pool = _Pool()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_after_fork)
