"""Replace the standard library's time, threads, signals and chance, in a process that runs only the simulator.

Handlers, HTTP clients and the server all use these, so a seam in the SDK could not take their place. Call `install`
before anything imports the SDK or the server.
"""

import _queue
import asyncio
import concurrent.futures.thread
import gc
import os
import queue
import random
import signal
import sys
import threading
import time

from tests.sdk_simulation.world.kernel import EPOCH, KERNEL, Process
from tests.sdk_simulation.world.waiting import Lock, Loop

_entropy = random.Random(0)


def install():
    process = Process("trial")
    process.main = threading.main_thread()
    KERNEL.boot(process)
    _replace_time()
    _replace_threads()
    os.process_cpu_count = lambda: 2  # which decides the default size of a thread pool
    os.urandom = _entropy.randbytes
    random._urandom = _entropy.randbytes
    asyncio.SelectorEventLoop = Loop
    asyncio.new_event_loop = Loop
    asyncio.events.new_event_loop = Loop
    signal.getsignal = lambda number: KERNEL.current.process.signal_handlers.get(number, signal.SIG_DFL)
    signal.signal = _set_signal_handler


def begin_run(seed):
    """Call this in the fork that runs one scenario."""
    gc.disable()  # a collection would run the finalizers of one simulated process in another
    KERNEL.rng.seed(f"schedule {seed}")
    random.seed(f"sdk {seed}")
    _entropy.seed(f"entropy {seed}")
    sys.stderr = _StandardError()


def seed_hashes(modules):
    """Make the order of sets of these modules' objects depend on the seed, and not on addresses."""
    for module in modules:
        for kind in list(vars(module).values()):
            is_own = isinstance(kind, type) and kind.__module__ == module.__name__
            if is_own and kind.__hash__ is object.__hash__ and kind.__dictoffset__:
                kind.__hash__ = _seeded_hash


def _seeded_hash(self):
    if "_seeded_hash" not in self.__dict__:
        self.__dict__["_seeded_hash"] = KERNEL.rng.getrandbits(30)
    return self.__dict__["_seeded_hash"]


def _replace_time():
    def now(*_):
        return KERNEL.now

    time.monotonic = now
    time.perf_counter = now
    time.clock_gettime = now
    time.time = lambda: EPOCH + KERNEL.now
    time.time_ns = lambda: int((EPOCH + KERNEL.now) * 1e9)
    time.sleep = KERNEL.sleep
    threading._time = now
    queue.time = now


def _replace_threads():
    def start(self):
        def run():
            try:
                self.run()
            finally:
                self._ended.set()

        self._ended = threading.Event()
        KERNEL.spawn(run, self, KERNEL.current.process)

    threading.Lock = Lock
    threading._allocate_lock = Lock
    threading.Thread.start = start
    threading.Thread.join = lambda self, timeout=None: self._ended.wait(timeout)
    threading.Thread.is_alive = lambda self: not (hasattr(self, "_ended") and self._ended.is_set())
    threading.Thread.__hash__ = _seeded_hash
    threading.current_thread = lambda: KERNEL.current.handle
    threading.main_thread = lambda: KERNEL.current.process.main
    concurrent.futures.Future.__hash__ = _seeded_hash
    queue.SimpleQueue = queue._PySimpleQueue
    _queue.SimpleQueue = queue._PySimpleQueue


def _set_signal_handler(number, handler):
    before = signal.getsignal(number)
    KERNEL.current.process.signal_handlers[number] = handler
    return before


class _StandardError:
    def write(self, text):
        KERNEL.current.process.log.append(text)
        KERNEL.on_event("log", text.partition("\n")[0])

    def flush(self):
        pass
