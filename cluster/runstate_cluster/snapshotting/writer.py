"""Write snapshots in the background.

Twice a second the Raft loop takes the state machine's changed records in O(1) (a freeze), and the snapshot thread
writes them. Only one write runs at a time. A freeze at a hash check's checkpoint is queued and never merged with a
later one. Writes pause while an installation is about to switch snapshots.
"""

from collections import deque
from collections.abc import Callable
from functools import partial

from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime.interfaces import Clocks, Worker
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import SnapshotMeta
from runstate_statemachine.machine import Machine
from runstate_statemachine.store.snapshot import FrozenState

OnWritten = Callable[[SnapshotMeta, bool], None]  # the durable snapshot, and whether it is at a checkpoint


class SnapshotWriter:
    """Schedules incremental writes to the current snapshot.

    Args:
        every_s: Minimum interval between periodic writes.
        frozen: Called with the index of each freeze.
        written: Called when a write is durable.
    """

    def __init__(
        self,
        state: RaftState,
        machine: Machine,
        snapshot: Snapshot,
        worker: Worker,
        clocks: Clocks,
        metrics: Metrics,
        every_s: float,
        frozen: Callable[[int], None],
        written: OnWritten,
    ) -> None:
        self._state = state
        self._machine = machine
        self._worker = worker
        self._clocks = clocks
        self._metrics = metrics
        self._every_s = every_s
        self._on_frozen = frozen
        self._on_written = written
        self.snapshot = snapshot
        self.busy = False
        self._paused = False
        self._frozen_index = snapshot.index
        self._not_before = clocks.monotonic() + every_s
        self._queue: deque[tuple[FrozenState, int, int, bool]] = deque()

    def write_if_due(self, now: float) -> None:
        """Start a write if the interval has passed or a checkpoint is queued."""
        if self.busy or self._paused:
            return
        applied_index = self._state.applied_index
        if not self._queue and now >= self._not_before and applied_index > self._frozen_index:
            self._freeze(applied_index, self._state.term_at(applied_index), marked=False)
        if self._queue:
            self._write(*self._queue.popleft(), started_at=now)

    def checkpoint(self, index: int, term: int) -> None:
        """Queue a snapshot at exactly this entry, which was just applied."""
        self._freeze(index, term, marked=True)

    def _freeze(self, index: int, term: int, marked: bool) -> None:
        self._queue.append((self._machine.freeze(), index, term, marked))
        self._frozen_index = index
        self._on_frozen(index)

    def _write(self, frozen: FrozenState, index: int, term: int, marked: bool, started_at: float) -> None:
        self.busy = True
        self._not_before = started_at + self._every_s
        records = len(frozen.dirty)
        self._worker.submit(
            partial(self.snapshot.write, frozen, index, term),
            lambda meta: self._done(meta, marked, started_at, records),
        )

    def _done(self, meta: SnapshotMeta, marked: bool, started_at: float, records: int) -> None:
        self.busy = False
        self._metrics.images += 1
        self._metrics.image_records += records
        self._metrics.image_index = meta.index
        self._metrics.image_seconds.observe(self._clocks.monotonic() - started_at)
        self._on_written(meta, marked)

    def pause(self) -> bool:
        """Start no more writes. Returns True if none is running, so that the snapshot can be switched."""
        self._paused = True
        return not self.busy

    def resume(self) -> None:
        """Resume writing to the same snapshot."""
        self._paused = False

    def switch(self, snapshot: Snapshot) -> None:
        """Resume with a newly installed snapshot, discarding the changes queued for the old one."""
        assert not self.busy
        self._queue.clear()
        self._machine.freeze()
        self.snapshot = snapshot
        self._frozen_index = snapshot.index
        self._paused = False
