"""Schedule the Raft loop: an iteration after each input, and one timer for all timeouts.

A tick checks timeouts only after the event loop has read all pending input. After a stall (a long garbage collection, a
suspended machine), timers are overdue and sockets are full. Checking first would mistake this node's own stall for the
leader's silence, and start an election.

Nothing starts during a background WAL sync. A tick that became due runs right after the sync and before the next
iteration. Otherwise a busy leader, whose syncs run back to back, would never tick.
"""

import asyncio
from collections.abc import Callable

from runstate_cluster.runtime.fatal import Fatal, guarded
from runstate_cluster.runtime.interfaces import Clocks

MIN_PASSES = 3  # event loop passes between the timer and the tick
MAX_PASSES = 10  # tick after this many even if input keeps arriving
SLOW_PASS_S = 0.1  # a slower pass was itself a stall, so the count restarts
BUSY_PASS_S = 0.02  # a slower pass runs an iteration while the tick waits
MAX_RESTARTS = 3
MIN_DELAY_S = 0.001


class Ticker:
    """Runs iterations and ticks on the event loop. An exception in either stops the node.

    Args:
        iterate: Runs one iteration.
        tick: Checks timeouts and runs one iteration.
        next_at: Given the current monotonic time, returns that of the next tick.
        deferred_at: Returns when deferred work needs an iteration if none runs sooner, or infinity.
        busy: Whether an iteration is waiting for a background sync. Call `resume` when it has finished.
    """

    def __init__(
        self,
        clocks: Clocks,
        fatal: Fatal,
        iterate: Callable[[], None],
        tick: Callable[[], None],
        next_at: Callable[[float], float],
        deferred_at: Callable[[], float] = lambda: float("inf"),
        busy: Callable[[], bool] = lambda: False,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._clocks = clocks
        self._iterate = guarded(fatal, "a Raft loop iteration", iterate)
        self._tick = guarded(fatal, "a Raft loop tick", tick)
        self._next_at = next_at
        self._deferred_at = deferred_at
        self._busy = busy
        self._tick_pending = False  # a tick is waiting for the background sync
        self._deferred_timer: asyncio.TimerHandle | None = None  # rechecks on firing, so deferring needs no new timer
        self._scheduled = False
        self._missed = False  # an iteration was requested during a background sync
        self._input = 0
        self.drained_at = 0.0  # a tick has seen all input up to this time, and must not count a later silence
        self._restarts = 0
        self._timer: asyncio.TimerHandle | None = None
        self._fires_at = float("inf")
        self._closed = False

    def start(self) -> None:
        self._fire()

    def close(self) -> None:
        self._closed = True
        for timer in (self._timer, self._deferred_timer):
            if timer is not None:
                timer.cancel()

    def schedule(self) -> None:
        """Schedule an iteration, unless one is already scheduled."""
        if not self._scheduled and not self._closed:
            self._scheduled = True
            self._loop.call_soon(self._run_iteration)

    def on_input(self, needs_iteration: bool) -> None:
        """Note a received message. More may follow, so a tick that is due waits another pass."""
        self._input += 1
        if needs_iteration:
            self.schedule()

    def resume(self) -> None:
        """Run the tick or iteration that the background sync delayed."""
        if self._tick_pending:
            self._fire()
        elif self._missed:
            self.schedule()

    def _run_iteration(self) -> None:
        self._scheduled = False
        self._missed = self._busy()
        if not self._closed and not self._missed and not self._tick_pending:
            self._iterate()
            if self._timer is not None:
                now = self._clocks.monotonic()
                if self._next_at(now) < self._fires_at - MIN_DELAY_S:
                    self._arm(now)
            if self._deferred_timer is None:
                self._arm_deferred()

    def _arm_deferred(self) -> None:
        wait_s = self._deferred_at() - self._clocks.monotonic()
        if wait_s < float("inf") and not self._closed:
            self._deferred_timer = self._loop.call_later(max(wait_s, MIN_DELAY_S), self._fire_deferred)

    def _fire_deferred(self) -> None:
        self._deferred_timer = None
        if self._busy():
            return  # the next iteration rearms this timer
        if self._deferred_at() <= self._clocks.monotonic():
            self.schedule()
        else:
            self._arm_deferred()

    def _arm(self, now: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._fires_at = max(self._next_at(now), now + MIN_DELAY_S)
        self._timer = self._loop.call_later(self._fires_at - now, self._fire)

    def _fire(self) -> None:
        self._timer = None
        self._restarts = 0
        self._drain_then_tick(0, -1, self._clocks.monotonic())

    def _drain_then_tick(self, number: int, input_before: int, passed_at: float) -> None:
        if self._closed:
            return
        now = self._clocks.monotonic()
        if now - passed_at > SLOW_PASS_S and self._restarts < MAX_RESTARTS:
            self._restarts += 1
            number = 0
        if now - passed_at > BUSY_PASS_S:
            self.schedule()  # only the timeouts must wait; an iteration sends the heartbeats that are due
        quiet = self._input == input_before
        if number >= MAX_PASSES or (number >= MIN_PASSES and quiet):
            self.drained_at = passed_at
            self._tick_pending = self._busy()
            if self._tick_pending:
                return
            self._tick()
            if not self._closed:
                self._arm(self._clocks.monotonic())
                if self._deferred_timer is None:
                    self._arm_deferred()
        else:
            self._loop.call_soon(self._drain_then_tick, number + 1, self._input, now)
