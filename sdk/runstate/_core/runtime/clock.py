"""The SDK's clocks. They keep running when a test freezes the `time` module, as freezegun does.

`now` is the lease clock: seconds since boot, including time spent suspended. Linux's monotonic clock stops during
suspend, so a process that resumes would trust a lease that has already expired. So does `time.monotonic` on macOS,
where `CLOCK_MONOTONIC` keeps running. Windows has only `time.monotonic`.

`monotonic` has the real values of `time.monotonic`, for all other timers.
"""

from __future__ import annotations

import time
from functools import partial

if hasattr(time, "clock_gettime"):
    now = partial(time.clock_gettime, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    monotonic = partial(time.clock_gettime, getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC))
else:
    now = monotonic = partial(time.monotonic)
