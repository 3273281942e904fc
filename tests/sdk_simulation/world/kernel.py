"""A seeded scheduler with a virtual clock. Its threads are OS threads, but only the one that has the turn runs.

A thread can lose its turn where it blocks, and at each call of `Kernel.turn`. Time advances by a little at each such
call, and jumps to the next timer when no thread can run.
"""

import _thread
import heapq
import math
import random
import sys
import traceback
from dataclasses import dataclass
from itertools import count

EPOCH = 1_800_000_000.0  # the wall clock at virtual time 0
BEGIN = 1000.0  # as on a machine that has been up for a while
TICK_SECONDS = 1e-9  # added to a wait, so that rounding cannot end it before its deadline


@dataclass(frozen=True)
class Pace:
    """How a run schedules its threads.

    Attributes:
        turn_seconds: The mean time that passes between two turns.
        switch: The chance that another runnable thread takes over at a turn.
        stall: The chance that a worker's thread loses its core at a turn, for up to `stall_seconds`.
    """

    turn_seconds: float = 50e-6
    switch: float = 0.3
    stall: float = 0.0
    stall_seconds: float = 0.02


class Process:
    """A simulated process.

    Attributes:
        modules: Its own copy of the SDK, which replaces the entries of `sys.modules` while it runs.
        main: The `threading.Thread` of its main thread.
        signal_handlers: By the signal's number.
        log: What it has written to standard error.
        on_exit: Callbacks for its end.
    """

    def __init__(self, name, modules=None, *, is_worker=False):
        self.name = name
        self.modules = modules
        self.is_worker = is_worker
        self.main = None
        self.signal_handlers = {}
        self.log = []
        self.on_exit = []
        self.has_ended = False
        self.frozen_until = 0.0
        self.cut_off_until = 0.0

    def end(self):
        """Run none of its code again, not even a `finally` block."""
        if self.has_ended:
            return
        self.has_ended = True
        for callback in self.on_exit:
            callback()
        if KERNEL.current.process is self:
            KERNEL.block()


class Thread:
    """A simulated thread. `handle` is its `threading.Thread`, and `wait` numbers the wait that `wake` would end."""

    def __init__(self, process, handle):
        self.process = process
        self.handle = handle
        self.wait = None
        self.has_turn = _thread.allocate_lock()
        self.has_turn.acquire()


class Kernel:
    """The scheduler.

    Attributes:
        current: The thread that has the turn.
        turns: The number of turns so far, which grows without bound in a busy loop.
        crashes: The tracebacks of the errors that have ended a thread.
        on_event: Gets the fields of each event of the run's trace.
    """

    def __init__(self):
        self.now = BEGIN
        self.rng = random.Random(0)
        self.pace = Pace()
        self.numbers = count(1)
        self.current = None
        self.turns = 0
        self.crashes = []
        self.on_event = lambda *fields: None
        self._runnable = []
        self._timers = []
        self._is_in_timer = False
        self._modules = None

    def boot(self, process):
        """Make the calling thread the main thread of a process."""
        self.current = Thread(process, process.main)

    def between(self, low, high):
        """Draw a duration, with each order of magnitude equally likely."""
        return low * (high / low) ** self.rng.random()

    def later(self, seconds, callback, *args):
        """Run a callback outside any thread. It must not block."""
        heapq.heappush(self._timers, (self.now + seconds, next(self.numbers), callback, args))

    def spawn(self, target, handle, process):
        thread = Thread(process, handle)

        def run():
            thread.has_turn.acquire()
            try:
                target()
            except BaseException:
                self.crashes.append(f"a thread of {process.name} has crashed: {traceback.format_exc()}")
            while True:  # the clean-up of a thread that ends would run beside the next one
                self.block()

        _thread.start_new_thread(run, ())
        self._runnable.append(thread)
        return thread

    def block(self, seconds=None):
        """Return after `wake`, or after `seconds`."""
        thread = self.current
        thread.wait = next(self.numbers)
        if seconds is not None and seconds < math.inf:
            self.later(max(seconds, 0) + TICK_SECONDS, self.wake, thread, thread.wait)
        self._pass_turn()

    def wake(self, thread, wait=None):
        """End a thread's wait. With `wait`, end only that one."""
        if thread.wait is not None and wait in (None, thread.wait):
            thread.wait = None
            self._runnable.append(thread)

    def sleep(self, seconds):
        until = self.now + seconds
        while self.now < until:
            self.block(until - self.now)

    def turn(self):
        """Let a little time pass, and perhaps let another thread run."""
        if self._is_in_timer:
            return
        draw = self.rng.random()
        self.turns += 1
        self.now += 2 * draw * self.pace.turn_seconds
        self._fire_timers()
        if draw < self.pace.stall and self.current.process.is_worker:
            self.sleep(self.between(0.0005, self.pace.stall_seconds))
        elif self._runnable and draw > 1 - self.pace.switch:
            self._runnable.append(self.current)
            self._pass_turn()

    def _fire_timers(self):
        self._is_in_timer = True
        while self._timers and self._timers[0][0] <= self.now:
            _, _, callback, args = heapq.heappop(self._timers)
            callback(*args)
        self._is_in_timer = False

    def _pass_turn(self):
        own = self.current
        self.current = self._next_thread()
        modules = self.current.process.modules
        if modules is not None and modules is not self._modules:
            self._modules = modules
            sys.modules.update(modules)
        if self.current is not own:
            self.current.has_turn.release()
            own.has_turn.acquire()

    def _next_thread(self):
        while True:
            while not self._runnable:
                self.now = max(self.now, self._timers[0][0])
                self._fire_timers()
            thread = self._runnable.pop(int(self.rng.random() * len(self._runnable)))
            process = thread.process
            if process.frozen_until > self.now:
                self.later(process.frozen_until - self.now + TICK_SECONDS, self._runnable.append, thread)
            elif not process.has_ended:
                return thread


KERNEL = Kernel()
