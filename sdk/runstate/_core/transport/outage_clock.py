"""Measure for how long the cluster has been unreachable, so that timers can leave that time out.

A stopwatch runs while any request waits for the cluster, and is reset whenever one is served. Its reading counts as an
outage once it exceeds `OUTAGE_SECONDS_MIN`.
"""

from __future__ import annotations

from runstate._core.runtime import clock, native

OUTAGE_SECONDS_MIN = 1.0  # a shorter wait is ordinary latency


class OutageClock:
    """The outages that one client has seen. Only the private loop reports to it, and any thread can read it."""

    def __init__(self) -> None:
        self._waiting = 0
        # The seconds of past outages, the stopwatch's reading, and since when it has run on. They are replaced
        # together, so that a request needs no lock.
        self._state: tuple[float, float, float | None] = (0.0, 0.0, None)
        self._lock = native.Lock()
        self._highest_seconds = 0.0

    def begin_wait(self) -> None:
        """Note that a request starts to wait for a response, or for a node's backoff to end."""
        self._waiting += 1
        if self._waiting == 1:
            past, unserved, _ = self._state
            self._state = (past, unserved, clock.monotonic())

    def end_wait(self) -> None:
        """Note that such a wait has ended, in whatever way."""
        self._waiting -= 1
        if self._waiting == 0:
            self._state = (*self._read(), None)

    def record_served(self) -> None:
        """Note that the cluster has served a request, if only with a refusal."""
        self._state = (self._total(), 0.0, clock.monotonic() if self._waiting else None)

    def seconds(self) -> float:
        """Return the length of all outages so far, including one in progress. It never decreases."""
        with self._lock:
            # The private loop may stop the stopwatch just while this thread reads it.
            self._highest_seconds = max(self._highest_seconds, self._total())
            return self._highest_seconds

    def _read(self) -> tuple[float, float]:
        past, unserved, since = self._state
        return past, unserved if since is None else unserved + clock.monotonic() - since

    def _total(self) -> float:
        past, unserved = self._read()
        return past + unserved if unserved > OUTAGE_SECONDS_MIN else past
