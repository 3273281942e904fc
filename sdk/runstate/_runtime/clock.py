"""The lease clock: seconds since boot, including time spent suspended.

Linux's monotonic clock stops during suspend, so a process that resumes would trust a lease that has already expired.
So does `time.monotonic` on macOS, where `CLOCK_MONOTONIC` keeps running. Windows has only `time.monotonic`.
"""

from __future__ import annotations

import time

if hasattr(time, "clock_gettime"):
    _CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

    def now() -> float:
        """Return the time in seconds. Only differences are meaningful."""
        return time.clock_gettime(_CLOCK)

else:

    def now() -> float:
        """Return the time in seconds. Only differences are meaningful."""
        return time.monotonic()
