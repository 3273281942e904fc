"""An event loop on which a pause of the process uses up no timeout."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Any

import uvloop


def run_steadily(scenario: Coroutine[Any, Any, None]) -> None:
    """Run the scenario on a new `SteadyLoop`."""
    with asyncio.Runner(loop_factory=SteadyLoop) as runner:
        runner.run(scenario)


class SteadyLoop(uvloop.Loop):
    """A node's event loop, with a clock that stands still while the process is paused or short of CPU.

    The clock follows real time, but by at most STEP_MS_MAX in one iteration. A timeout of 50 ms therefore always lasts
    ten iterations or more. A virtual clock would not do, because it cannot tell when a socket or a thread is idle.
    """

    STEP_MS_MAX = 5

    def __init__(self) -> None:
        super().__init__()
        self._real_ms = round(1000 * super().time())
        self._now_ms = self._real_ms
        self._timers: list[tuple[int, int, _Timer]] = []
        self._numbers = count()
        self._tick()

    def time(self) -> float:
        return self._now_ms / 1000

    def call_later(self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None) -> Any:
        """Round to milliseconds, as uvloop does. Its `call_at` also calls this method."""
        delay_ms = round(1000 * delay)
        if delay_ms <= 0:
            return self.call_soon(callback, *args, context=context)
        context = copy_context() if context is None else context
        timer = _Timer(self._now_ms + delay_ms, partial(context.run, callback, *args))
        heapq.heappush(self._timers, (timer.due_ms, next(self._numbers), timer))
        return timer

    def close(self) -> None:
        super().close()
        self._timers.clear()

    def _tick(self) -> None:
        super().call_later(0.001, self._tick, context=Context())
        real_ms = round(1000 * super().time())
        self._now_ms += min(real_ms - self._real_ms, self.STEP_MS_MAX)
        self._real_ms = real_ms
        while self._timers and self._timers[0][0] <= self._now_ms:
            *_, timer = heapq.heappop(self._timers)
            timer.run()


@dataclass
class _Timer:
    """A timer handle. It drops its callback once it has run or is cancelled, so that it keeps no connection alive."""

    due_ms: int
    callback: Callable[[], object] | None

    def when(self) -> float:
        return self.due_ms / 1000

    def cancel(self) -> None:
        self.callback = None

    def run(self) -> None:
        callback = self.callback
        self.callback = None
        if callback is not None:
            callback()
