"""Drop client connections after the process was paused, for example by SIGSTOP or a suspended VM.

The requests buffered during a pause are stale: their clients have given up or retried on another node. They could do no
harm, because the state machine checks each operation's deadline. Dropping them unread only saves the work.

A timer records that the event loop is running. Connections also check before they process data, because after a pause
the loop may read sockets before it runs timers.
"""

import asyncio
import logging
from collections.abc import Callable

TICK_SECONDS = 1.0
STALL_SECONDS = 10.0

_log = logging.getLogger("runstate.http")


class PauseDetector:
    """Calls `drop` when the event loop has been paused for more than STALL_SECONDS."""

    def __init__(self, drop: Callable[[], None]) -> None:
        self._drop = drop
        self._loop = asyncio.get_running_loop()
        self._time = self._loop.time
        self._last = self._time()
        self._threshold_seconds = TICK_SECONDS + STALL_SECONDS
        self._timer = self._loop.call_later(TICK_SECONDS, self._tick)

    def close(self) -> None:
        self._timer.cancel()

    def check(self) -> bool:
        """Return whether the loop has just resumed from a pause. If so, all connections have been dropped."""
        now = self._time()
        if now - self._last <= self._threshold_seconds:
            return False
        _log.warning("the event loop was paused for %.1f s; dropping all client connections", now - self._last)
        self._last = now
        self._drop()
        return True

    def _tick(self) -> None:
        self.check()
        self._last = self._time()
        self._timer = self._loop.call_later(TICK_SECONDS, self._tick)
