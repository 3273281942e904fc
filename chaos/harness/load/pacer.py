"""Set the request rate of a load process: full rate around a fault, and a low rate while the test waits for a timeout.

Full rate takes most of two cores, which the tests that run in parallel need.
"""

import asyncio
import signal
import time
from contextlib import suppress
from random import Random

BURST_SIGNAL = signal.SIGURG  # ignored by default, so it cannot kill a process that is still starting
BURST_SECONDS = 0.3


class Pacer:
    """The pauses between a client's rounds: `pause_seconds` in a burst, and about `idle_seconds` more otherwise."""

    def __init__(self, pause_seconds: float, idle_seconds: float) -> None:
        self._pause_seconds = pause_seconds
        self._idle_seconds = idle_seconds
        self._burst_until = 0.0
        self._wake = asyncio.Event()

    def burst(self) -> None:
        """Wake all clients and run at full rate for BURST_SECONDS."""
        self._burst_until = time.monotonic() + BURST_SECONDS
        self._wake.set()
        self._wake.clear()

    async def pause(self, random: Random) -> None:
        await asyncio.sleep(self._pause_seconds)
        if self._idle_seconds and time.monotonic() > self._burst_until:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._wake.wait(), random.uniform(0, 2 * self._idle_seconds))
