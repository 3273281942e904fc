"""The pause of a consumer whose deliveries are refused, and which would otherwise receive them again at once."""

from __future__ import annotations

import asyncio

from runstate import errors
from runstate._core.runtime.reporting import report

FIRST_PAUSE_SECONDS = 0.25
PAUSE_SECONDS_MAX = 10.0


class RefusalPause:
    """The pause of one consumer, which doubles while its deliveries are refused."""

    def __init__(self) -> None:
        self._seconds = FIRST_PAUSE_SECONDS
        self._refusal: str | None = None
        self._finished = asyncio.Event()

    @property
    def due(self) -> bool:
        """Whether a pause must come before the next delivery."""
        return self._refusal is not None

    @property
    def probing(self) -> bool:
        """Whether no handler has finished since the last pause, so that the next delivery may be refused too."""
        return self._seconds > FIRST_PAUSE_SECONDS

    def note_refusal(self, what: str, error: errors.RunstateError) -> None:
        """Pause before the next delivery."""
        outcome = "could not continue" if error.details.get("spaceFull") else "did not start"
        self._refusal = f"{what} {outcome} and keeps its attempts: {type(error).__name__}: {error}"
        self._finished.clear()

    def reset(self) -> None:
        """End the pause: a handler has finished, which may have freed what was missing."""
        self._seconds, self._refusal = FIRST_PAUSE_SECONDS, None
        self._finished.set()

    async def wait(self) -> None:
        """Wait for the end of the pause, if there is one."""
        if self._refusal is None:
            return
        seconds, self._seconds = self._seconds, min(2 * self._seconds, PAUSE_SECONDS_MAX)
        report(f"{self._refusal}. Trying again within {seconds:g} s.")
        timer = asyncio.get_running_loop().call_later(seconds, self._finished.set)
        try:
            await self._finished.wait()
        finally:
            timer.cancel()
        self._refusal = None
