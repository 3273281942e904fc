"""Write snapshots in the background.

Twice a second the Raft loop takes the state machine's changed records in O(1) (a freeze), and the snapshot thread
writes them. Only one write runs at a time. A freeze at a hash check's checkpoint is queued and never merged with a
later one. Writes pause while an installation is about to switch snapshots.

Between writes, the thread reorganizes the file in small steps. After each transaction, the store learns which records
have moved into or out of segments. The next transaction starts only after that.
"""

from collections import deque
from collections.abc import Callable

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.storage.crash_recovery import SnapshotResources
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import SnapshotError, SnapshotMeta
from runstate_cluster.wal.records import REPLACE_NODE_ADVICE
from runstate_statemachine.store import locators
from runstate_statemachine.store.snapshot import FrozenState
from runstate_statemachine.store.tables import Dirty

OnWritten = Callable[[SnapshotMeta, bool], None]  # the durable snapshot, and whether it is at a checkpoint


class SnapshotWriter:
    """Schedules incremental writes to the current snapshot.

    Args:
        frozen: Called with the index of each freeze.
        written: Called when a write is durable.
    """

    def __init__(
        self,
        context: RaftContext,
        snapshot: Snapshot,
        resources: SnapshotResources,
        frozen: Callable[[int], None],
        written: OnWritten,
    ) -> None:
        self._state = context.state
        self._machine = context.machine
        self._worker = resources.worker
        self._limits = resources.limits
        self._has_room = resources.has_room
        self._clocks = context.clocks
        self._metrics = context.metrics
        self._fatal = context.fatal
        self._on_frozen = frozen
        self._on_written = written
        self._schedule = context.schedule
        self._use(snapshot)
        self.busy = False
        self._paused = self._closed = False
        self._not_before = self._reorganize_at = context.clocks.monotonic() + self._limits.every_s
        self._queue: deque[tuple[FrozenState, int, int, bool]] = deque()

    def _use(self, snapshot: Snapshot) -> None:
        self.snapshot: Snapshot = snapshot
        self._frozen_index = snapshot.index
        snapshot.source.on_failure = self._on_unreadable
        self._update_gauges()

    def _update_gauges(self) -> None:
        self._metrics.image_segment_records = self.snapshot.records_in_segments
        self._metrics.image_reorganizing = int(self.snapshot.has_backlog)

    def write_if_due(self, now: float) -> None:
        """Start a write if the interval has passed or a checkpoint is queued. Otherwise reorganize, if that is due."""
        if self.busy or self._paused:
            return
        applied_index = self._state.applied_index
        if not self._queue and now >= self._not_before and applied_index > self._frozen_index:
            self._freeze(applied_index, self._state.term_at(applied_index), marked=False)
        if self._queue:
            self._write(*self._queue.popleft(), started_at=now)
        elif now >= self._reorganize_at and self.snapshot.has_backlog:
            self.busy = True
            self._worker.submit(self._reorganize, lambda _: self._on_reorganized())

    def checkpoint(self, index: int, term: int) -> None:
        """Queue a snapshot at exactly this entry, which was just applied."""
        self._freeze(index, term, marked=True)

    def _freeze(self, index: int, term: int, marked: bool) -> None:
        self._queue.append((self._machine.freeze(), index, term, marked))
        self._frozen_index = index
        self._on_frozen(index)

    def _write(self, frozen: FrozenState, index: int, term: int, marked: bool, started_at: float) -> None:
        self.busy = True
        self._not_before = started_at + self._limits.every_s
        records, snapshot = len(frozen.dirty), self.snapshot
        outdated = locators.take_outdated(self._machine.store, frozen.dirty, self._queued_changes())
        self._worker.submit(
            lambda: snapshot.write(frozen, index, term, outdated, has_room=self._has_room()),
            lambda meta: self._done(meta, marked, started_at, records),
        )

    def _done(self, meta: SnapshotMeta, marked: bool, started_at: float, records: int) -> None:
        self._relocate()
        self._metrics.images += 1
        self._metrics.image_records += records
        self._metrics.image_index = meta.index
        self._metrics.image_seconds.observe(self._clocks.monotonic() - started_at)
        self._on_written(meta, marked)

    def _reorganize(self) -> None:
        """Run one step in the snapshot thread. It can grow the file, so it waits while the disk is nearly full."""
        if self._has_room():
            self.snapshot.reorganize(self._limits.reorganize_bytes)

    def _on_reorganized(self) -> None:
        self._reorganize_at = self._clocks.monotonic() + self._limits.reorganize_every_s
        self._relocate()
        self._schedule()

    def _relocate(self) -> None:
        """Bring the store's locators, and the version of the file that they refer to, up to the latest transaction."""
        self.busy = False
        if not self._closed:
            self.snapshot.source.refresh()
            locators.relocate(self._machine.store, self.snapshot.take_moves(), self._queued_changes())
            self._update_gauges()

    def _queued_changes(self) -> list[Dirty]:
        return [frozen.dirty for frozen, *_ in self._queue]

    def _on_unreadable(self, error: SnapshotError) -> None:
        self._fatal(f"{error}. {REPLACE_NODE_ADVICE}", error)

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
        self.snapshot.source.close()
        self._use(snapshot)
        self._paused = False

    def close(self) -> None:
        """Close the snapshot once the snapshot thread has run its queued jobs."""
        self._paused = self._closed = True
        self.snapshot.source.close()
        self._worker.submit(self.snapshot.close)
