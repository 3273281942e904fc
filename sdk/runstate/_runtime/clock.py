"""The clock that leases are counted on: seconds since the machine started, time asleep included.

The monotonic clock of Linux stands still while the machine is suspended, and would let a process believe in a lease
that lapsed meanwhile. Where there is no such clock (other systems count suspend in theirs), it is the monotonic one.
"""

from __future__ import annotations

import time

if hasattr(time, "CLOCK_BOOTTIME"):

    def now() -> float:
        """Seconds, only for differences."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)

else:

    def now() -> float:
        """Seconds, only for differences."""
        return time.monotonic()
