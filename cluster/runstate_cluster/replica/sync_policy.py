"""When the journal is synced: at the end of every turn, once for all that the turn changed.

As a rule the loop stands still for it. At a leader with enough to do meanwhile (callers to read from and to answer), or
whose disk is slow for those there are, the journal is flushed behind the loop: callers are served, but nothing reaches
the core. What arrives from other nodes waits in line, and no turn begins, until the flush has ended and the turn goes
on. So the core sees what it would see of a loop that stands still, and everything that holds for that holds for this.
"""

import asyncio
from collections.abc import Callable

from runstate_cluster.replica.inbox import Inbox
from runstate_cluster.runtime.interfaces import SyncPort, WalPort
from runstate_cluster.runtime.metrics import Metrics

BUSY_CALLERS = 8  # an exchange with the kernel costs about as much as two of them
MAX_BLOCKED_S = 0.004  # that all callers together may lose
_WEIGHT = 1 / 8  # of the latest sync in the mean


class SyncPolicy:
    """go_on: the rest of a turn whose flush has ended."""

    def __init__(
        self,
        journal: WalPort,
        syncs: SyncPort,
        metrics: Metrics,
        reception: Inbox,
        go_on: Callable[[], None],
    ) -> None:
        self._wal = journal
        self._syncer = syncs
        self._metrics = metrics
        self._inbox = reception
        self._resume = go_on
        self._mean_s = 0.0
        self._closed = False
        self._callbacks: list[Callable[[], None]] = []
        self.in_progress = False

    def sync(self) -> None:
        """Make everything durable, now."""
        if self._wal.dirty:
            self._record_duration(self._syncer.run())

    def start_background(self, callers: int) -> bool:
        """Returns whether a flush is under way now, so that the turn ends here. callers: that wait at this node."""
        if not self._wal.dirty or (callers < BUSY_CALLERS and max(callers, 1) * self._mean_s < MAX_BLOCKED_S):
            return False
        self.in_progress = self._syncer.begin(self._on_synced)
        if self.in_progress:
            self._inbox.hold(self._syncer.wait)
        return self.in_progress

    def when_idle(self, act: Callable[[], None]) -> None:
        """Call this as soon as no flush is under way, before anything else happens; at once if none is."""
        if self.in_progress:
            self._callbacks.append(act)
        else:
            act()

    async def wait(self) -> None:
        """Wait until what is under way, if anything, has ended and what arrived meanwhile was handled."""
        ended = asyncio.Event()
        self.when_idle(ended.set)
        await ended.wait()

    def _on_synced(self, seconds: float) -> None:
        if self._closed:
            return
        self._record_duration(seconds)
        self.in_progress = False
        self.sync()  # the log's head may have been removed meanwhile
        acts, self._callbacks = self._callbacks, []
        for act in acts:
            act()
        if not self._closed:
            self._resume()
            self._inbox.release()

    def _record_duration(self, seconds: float) -> None:
        self._mean_s += _WEIGHT * (seconds - self._mean_s)
        self._metrics.sync_seconds.observe(seconds)
        self._metrics.syncs += 1

    def close(self) -> None:
        """No turn goes on any more."""
        self._closed = True
