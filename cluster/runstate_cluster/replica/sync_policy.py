"""When the journal is synced: at the end of every turn, once for all that the turn changed.

As a rule the loop stands still for it. At a leader with enough to do meanwhile (callers to read from and to answer), or
whose disk is slow for those there are, the journal is flushed behind the loop: callers are served, but nothing reaches
the core. What arrives from other nodes waits in line, and no turn begins, until the flush has ended and the turn goes
on. So the core sees what it would see of a loop that stands still, and everything that holds for that holds for this.
"""

import asyncio
from collections.abc import Callable

from runstate_cluster.replica.inbox import Reception
from runstate_cluster.runtime.interfaces import JournalPort, SyncPort
from runstate_cluster.runtime.metrics import Metrics

BUSY_CALLERS = 8  # an exchange with the kernel costs about as much as two of them
STANDSTILL_S = 0.004  # that all callers together may lose
_WEIGHT = 1 / 8  # of the latest sync in the mean


class Durability:
    """go_on: the rest of a turn whose flush has ended."""

    def __init__(
        self,
        journal: JournalPort,
        syncs: SyncPort,
        metrics: Metrics,
        reception: Reception,
        go_on: Callable[[], None],
    ) -> None:
        self._journal = journal
        self._syncs = syncs
        self._metrics = metrics
        self._reception = reception
        self._go_on = go_on
        self._mean_s = 0.0
        self._closed = False
        self._then: list[Callable[[], None]] = []
        self.under_way = False

    def sync(self) -> None:
        """Make everything durable, now."""
        if self._journal.dirty:
            self._took(self._syncs.run())

    def begin(self, callers: int) -> bool:
        """Returns whether a flush is under way now, so that the turn ends here. callers: that wait at this node."""
        if not self._journal.dirty or (callers < BUSY_CALLERS and max(callers, 1) * self._mean_s < STANDSTILL_S):
            return False
        self.under_way = self._syncs.begin(self._ended)
        if self.under_way:
            self._reception.hold(self._syncs.wait)
        return self.under_way

    def then(self, act: Callable[[], None]) -> None:
        """Call this as soon as no flush is under way, before anything else happens; at once if none is."""
        if self.under_way:
            self._then.append(act)
        else:
            act()

    async def wait(self) -> None:
        """Wait until what is under way, if anything, has ended and what arrived meanwhile was handled."""
        ended = asyncio.Event()
        self.then(ended.set)
        await ended.wait()

    def _ended(self, seconds: float) -> None:
        if self._closed:
            return
        self._took(seconds)
        self.under_way = False
        self.sync()  # the log's head may have been removed meanwhile
        acts, self._then = self._then, []
        for act in acts:
            act()
        if not self._closed:
            self._go_on()
            self._reception.release()

    def _took(self, seconds: float) -> None:
        self._mean_s += _WEIGHT * (seconds - self._mean_s)
        self._metrics.sync_seconds.observe(seconds)
        self._metrics.syncs += 1

    def close(self) -> None:
        """No turn goes on any more."""
        self._closed = True
