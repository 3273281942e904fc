"""The lease clock: seconds since boot, including time spent suspended.

Linux's monotonic clock stops during suspend, so a process that resumes would trust a lease that has already expired.
Platforms without `CLOCK_BOOTTIME` use the monotonic clock.
"""

from __future__ import annotations

import time

if hasattr(time, "CLOCK_BOOTTIME"):

    def now() -> float:
        """Return the time in seconds. Only differences are meaningful."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)

else:

    def now() -> float:
        """Return the time in seconds. Only differences are meaningful."""
        return time.monotonic()
