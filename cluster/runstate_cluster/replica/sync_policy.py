"""Decide whether an iteration's single WAL sync blocks the event loop or runs in the background.

Normally the sync blocks the loop. A leader syncs in the background if it has many waiting callers, or if its disk is
slow for the number that it has. The HTTP layer keeps serving during that time, but no input reaches the Raft
components: the inbox holds peer messages, and no iteration starts until the current one has resumed. The components
therefore see the same order of events as with a blocking sync, and the same safety argument applies.
"""

import asyncio
from collections.abc import Callable

from runstate_cluster.replica.inbox import Inbox
from runstate_cluster.runtime.interfaces import SyncPort, WalPort
from runstate_cluster.runtime.metrics import Metrics

BUSY_CALLERS = 8  # handing a sync to a thread costs about as much as serving two callers
MAX_BLOCKED_S = 0.004  # the most time that a blocking sync may cost all callers combined
_WEIGHT = 1 / 8  # weight of the latest sync in the moving average


class SyncPolicy:
    """Runs the WAL syncs of the Raft loop. `resume` finishes an iteration after its background sync."""

    def __init__(
        self,
        wal: WalPort,
        syncer: SyncPort,
        metrics: Metrics,
        inbox: Inbox,
        resume: Callable[[], None],
    ) -> None:
        self._wal = wal
        self._syncer = syncer
        self._metrics = metrics
        self._inbox = inbox
        self._resume = resume
        self._mean_s = 0.0
        self._closed = False
        self._callbacks: list[Callable[[], None]] = []
        self.in_progress = False

    @property
    def waits_for_disk(self) -> bool:
        """Whether the disk is working on a background sync. A busy event loop ends `in_progress` much later."""
        return self.in_progress and not self._syncer.is_flushed()

    def sync(self) -> None:
        """Sync the WAL now, blocking the event loop."""
        if self._wal.dirty:
            self._record_duration(self._syncer.run())

    def start_background(self, callers: int) -> bool:
        """Start a background sync if it is worthwhile for this many waiting callers. Returns whether it started."""
        if not self._wal.dirty or (callers < BUSY_CALLERS and max(callers, 1) * self._mean_s < MAX_BLOCKED_S):
            return False
        self.in_progress = self._syncer.begin(self._on_synced)
        if self.in_progress:
            self._inbox.hold(self._syncer.wait)
        return self.in_progress

    def when_idle(self, callback: Callable[[], None]) -> None:
        """Call `callback` now, or first thing after the background sync if one is in progress."""
        if self.in_progress:
            self._callbacks.append(callback)
        else:
            callback()

    async def wait(self) -> None:
        """Wait until any background sync has finished and the held messages have been handled."""
        ended = asyncio.Event()
        self.when_idle(ended.set)
        await ended.wait()

    def _on_synced(self, seconds: float) -> None:
        if self._closed:
            return
        self._record_duration(seconds)
        self.in_progress = False
        self.sync()  # the log may have been compacted in the meantime
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            callback()
        if not self._closed:
            self._resume()
            self._inbox.release()

    def _record_duration(self, seconds: float) -> None:
        self._mean_s += _WEIGHT * (seconds - self._mean_s)
        self._metrics.sync_seconds.observe(seconds)
        self._metrics.syncs += 1

    def close(self) -> None:
        """Do not resume the iteration when a background sync finishes."""
        self._closed = True
