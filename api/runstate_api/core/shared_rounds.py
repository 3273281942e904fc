"""Start routine work together, so that it shares one log entry and one ReadIndex.

A Raft round costs every node more than the renewal or poll check that it carries. Rounds of routine work are therefore
at least ROUND_SECONDS apart. On a quiet node, the last round is older than that, and nothing waits.
"""

import asyncio
from collections.abc import Callable

ROUND_SECONDS = 0.15


class SharedRounds:
    """The routine work of one node that waits for the next round."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: list[Callable[[], None]] = []
        self._timer: asyncio.Handle | None = None
        self._last_at = -ROUND_SECONDS

    def call_next(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the next round starts."""
        if self._timer is None:
            self._timer = self._loop.call_at(self._last_at + ROUND_SECONDS, self._start)
        self._waiting.append(callback)

    async def wait(self, *, hurry: bool) -> None:
        """Return when the next round starts. With `hurry`, it starts in the next iteration of the event loop.

        Callers return in the order of their calls, so one that hurries does not overtake the others.
        """
        started = asyncio.Event()
        if hurry:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_soon(self._start)
        self.call_next(started.set)
        await started.wait()

    def _start(self) -> None:
        waiting, self._waiting = self._waiting, []
        self._timer, self._last_at = None, self._loop.time()
        for callback in waiting:
            callback()
