"""Images written behind: twice a second the loop freezes the machine, in no time, and the image thread writes it.

One write at a time. A freeze that must be of one exact entry ("image here") waits in a line of its own and is never
merged with a later one. While an install is about to switch images nothing is written.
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

OnWritten = Callable[[SnapshotMeta, bool], None]  # what is durable now, and whether it is of a marked entry


class SnapshotWriter:
    """image: the current one. frozen: called at every freeze with its index. written: called once it is durable."""

    def __init__(
        self,
        engine: RaftState,
        machine: Machine,
        image: Snapshot,
        worker: Worker,
        clocks: Clocks,
        metrics: Metrics,
        every_s: float,
        frozen: Callable[[int], None],
        written: OnWritten,
    ) -> None:
        self._state = engine
        self._machine = machine
        self._worker = worker
        self._clocks = clocks
        self._metrics = metrics
        self._every_s = every_s
        self._on_frozen = frozen
        self._on_written = written
        self.snapshot = image
        self.busy = False
        self._paused = False
        self._frozen_index = image.index  # of the last freeze
        self._not_before = clocks.monotonic() + every_s
        self._queue: deque[tuple[FrozenState, int, int, bool]] = deque()

    def write_if_due(self, now: float) -> None:
        """Begin a write if it is time for one."""
        if self.busy or self._paused:
            return
        applied_index = self._state.applied_index
        if not self._queue and now >= self._not_before and applied_index > self._frozen_index:
            self._freeze(applied_index, self._state.term_at(applied_index), marked=False)
        if self._queue:
            self._write(*self._queue.popleft(), begun_at=now)

    def checkpoint(self, index: int, term: int) -> None:
        """The entry of this index was applied just now: there will be an image of exactly here."""
        self._freeze(index, term, marked=True)

    def _freeze(self, index: int, term: int, marked: bool) -> None:
        self._queue.append((self._machine.freeze(), index, term, marked))
        self._frozen_index = index
        self._on_frozen(index)

    def _write(self, frozen: FrozenState, index: int, term: int, marked: bool, begun_at: float) -> None:
        self.busy = True
        self._not_before = begun_at + self._every_s
        records = len(frozen.dirty)
        self._worker.submit(
            partial(self.snapshot.write, frozen, index, term),
            lambda meta: self._done(meta, marked, begun_at, records),
        )

    def _done(self, meta: SnapshotMeta, marked: bool, begun_at: float, records: int) -> None:
        self.busy = False
        self._metrics.images += 1
        self._metrics.image_records += records
        self._metrics.image_index = meta.index
        self._metrics.image_seconds.observe(self._clocks.monotonic() - begun_at)
        self._on_written(meta, marked)

    def pause(self) -> bool:
        """Begin no further write. Returns whether none runs, so that the image may be switched."""
        self._paused = True
        return not self.busy

    def resume(self) -> None:
        """Go on with the same image."""
        self._paused = False

    def switch(self, image: Snapshot) -> None:
        """Go on with another image, of a later entry; what was frozen for the old one is of no use any more."""
        assert not self.busy
        self._queue.clear()
        self._machine.freeze()
        self.snapshot = image
        self._frozen_index = image.index
        self._paused = False
