"""The locks and the event loop of simulated threads, which wait through the kernel."""

import asyncio
import math
from contextvars import Context

from tests.sdk_simulation.world.kernel import KERNEL

POLL_RESOLUTION_SECONDS = 1e-3  # epoll rounds its timeout up to that


class Lock:
    """Replaces `threading.Lock`, on which the standard library builds its conditions, events and queues."""

    def __init__(self):
        self._is_held = False
        self._waiting = []

    def acquire(self, blocking=True, timeout=-1):
        until = math.inf if timeout < 0 else KERNEL.now + timeout
        while self._is_held:
            if not blocking or KERNEL.now >= until:
                return False
            thread = KERNEL.current
            self._waiting.append(thread)
            KERNEL.block(until - KERNEL.now)
            self._waiting.remove(thread)
        self._is_held = True
        return True

    def release(self, *_):
        self._is_held = False
        for thread in self._waiting:
            KERNEL.wake(thread)

    def locked(self):
        return self._is_held

    __enter__ = acquire
    __exit__ = release


class SharedStateLock:
    """Replaces the SDK's reentrant lock. Just before it is taken, another thread can run."""

    def __init__(self):
        self._lock = Lock()
        self._owner = None
        self._depth = 0

    def __enter__(self):
        if self._owner is not KERNEL.current:
            KERNEL.turn()
            self._lock.acquire()
            self._owner = KERNEL.current
        self._depth += 1

    def __exit__(self, *_):
        self._depth -= 1
        if not self._depth:
            self._owner = None
            self._lock.release()


class Task(asyncio.Task):
    """Its hash does not depend on its address, because asyncio iterates over sets of tasks."""

    def __init__(self, loop, coroutine, **options):
        self._hash = KERNEL.rng.getrandbits(30)
        super().__init__(coroutine, loop=loop, **options)

    def __hash__(self):
        return self._hash


class Loop(asyncio.BaseEventLoop):
    """An event loop that is its own selector. It keeps asyncio's order of callbacks, and takes a turn at each pass."""

    def __init__(self):
        super().__init__()
        self._selector = self
        self._hash = next(KERNEL.numbers)
        self._sleeper = None
        self.set_task_factory(Task)

    def __hash__(self):
        return self._hash

    def arrive(self, callback, *args):
        """Run a callback as if a socket had become readable."""
        if not self.is_closed():
            self.call_soon_threadsafe(callback, *args, context=Context())

    def select(self, seconds):
        if seconds == 0:
            KERNEL.turn()
            return
        self._sleeper = KERNEL.current
        KERNEL.block(None if seconds is None else seconds + KERNEL.rng.random() * POLL_RESOLUTION_SECONDS)
        self._sleeper = None

    def _process_events(self, events):
        pass

    def _write_to_self(self):
        if self._sleeper is not None:
            KERNEL.wake(self._sleeper)
