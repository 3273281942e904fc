"""When a node acts: turns when something happened, and one timer for everything that time brings.

Timeouts are judged only after the loop has read all input that had arrived. A loop that stood still (a long garbage
collection, a suspended machine) finds its timers late and its sockets full; who judged first would take its own absence
for everybody else's silence, and start an election.

While a turn waits for the disk nothing begins. What the timer brings is due right after that, before the next turn: at
a busy leader one turn follows the other, and each may wait for the disk.
"""

import asyncio
from collections.abc import Callable

from runstate_cluster.runtime.fatal import Fatal, guarded
from runstate_cluster.runtime.interfaces import Clocks

MIN_PASSES = 3  # of the loop between the timer and the judgement
MAX_PASSES = 10  # however much still arrives
SLOW_PASS_S = 0.1  # a pass that took longer stood still itself: look again, a few times
MAX_RESTARTS = 3
MIN_DELAY_S = 0.001


class Ticker:
    """turn: what to do when kicked. tick: what to do when the timer rang, a turn included. next_at: when the timer
    must ring at the latest, by the monotonic clock. put_off_to: when there must be a turn for what was put off, because
    other turns usually do it before; infinity for never. busy: whether a turn waits for the disk; `go_on` says when it
    does no more. A turn or tick that raises ends the node.
    """

    def __init__(
        self,
        clocks: Clocks,
        end: Fatal,
        turn: Callable[[], None],
        tick: Callable[[], None],
        next_at: Callable[[float], float],
        put_off_to: Callable[[], float] = lambda: float("inf"),
        busy: Callable[[], bool] = lambda: False,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._clocks = clocks
        self._iterate = guarded(end, "a turn", turn)
        self._tick = guarded(end, "a timer", tick)
        self._next_at = next_at
        self._deferred_at = put_off_to
        self._busy = busy
        self._tick_pending = False  # until nobody is busy
        self._deferred_timer: asyncio.TimerHandle | None = (
            None  # asks again when it rings: putting off anew costs no timer
        )
        self._scheduled = False
        self._missed = False  # a turn that was asked for while the disk was waited for
        self._input = 0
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
        """Take a turn soon."""
        if not self._scheduled and not self._closed:
            self._scheduled = True
            self._loop.call_soon(self._run_iteration)

    def on_input(self, turn: bool) -> None:
        """A message was received: there may be more behind it. turn: whether it asks for one."""
        self._input += 1
        if turn:
            self.schedule()

    def resume(self) -> None:
        """The turn that waited for the disk has ended."""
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
            return  # the next turn reminds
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
        quiet = self._input == input_before
        if number >= MAX_PASSES or (number >= MIN_PASSES and quiet):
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
