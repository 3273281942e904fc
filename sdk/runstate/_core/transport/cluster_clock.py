"""Estimate the cluster's time from the dates of its responses, which have whole seconds.

One second is added to a date, so that a deadline computed from the estimate is late rather than early. The estimate
then runs on with the local clock. If each response set it back to a whole second, a job whose deadline is just after
that second would pause again and again. It therefore goes back only if the cluster's clock must have done so.
"""

from __future__ import annotations

import time
from email.utils import parsedate_to_datetime
from functools import lru_cache

from runstate._core.runtime import clock

DATE_PRECISION_SECONDS = 1.0
DATE_LAG_SECONDS = 0.5  # a node caches its date, and the nodes' clocks differ slightly


class ClusterClock:
    """One client's estimate. Use it only on the private loop.

    Attributes:
        offset_seconds: What to add to `clock.now` for the seconds since the epoch, or None before the first date.
    """

    def __init__(self) -> None:
        self.offset_seconds: float | None = None

    def record(self, date: str | None, sent_at: float) -> None:
        """Record the date of a response that has just arrived. `sent_at` is its request's time, by `clock.now`."""
        seconds = (_parse(date) or time.time()) + DATE_PRECISION_SECONDS
        # The node may have written the date at any time during the request, and at any point of that second.
        lowest = seconds - clock.now()
        highest = seconds - sent_at + DATE_PRECISION_SECONDS + DATE_LAG_SECONDS
        if self.offset_seconds is None or not lowest <= self.offset_seconds <= highest:
            self.offset_seconds = lowest


@lru_cache(maxsize=4)
def _parse(date: str | None) -> float | None:
    try:
        return parsedate_to_datetime(date or "").timestamp()
    except ValueError:
        return None
