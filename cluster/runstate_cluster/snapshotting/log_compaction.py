"""Log compaction: remove entries that crash recovery, lagging followers and transfers no longer need.

A crash during a snapshot write leaves the previous snapshot. The log is therefore compacted at most up to the snapshot
before the latest durable one. It also retains recent entries for lagging followers, within the limits of
`SnapshotSettings`, and every entry after a snapshot that is being transferred.

The entry at the compaction point is kept, so the log always contains the snapshot's last entry.
"""

from collections import deque
from collections.abc import Callable

from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime.fatal import InvariantViolation
from runstate_cluster.storage.snapshot_settings import SnapshotSettings


class LogCompactor:
    """Chooses the compaction point after each snapshot.

    Args:
        snapshot_index: Index of the current snapshot.
        needed_index: Returns the lowest index that a running transfer needs, or None.

    Attributes:
        log_bytes: Total size of the commands applied since startup. Differences give the size of a log range.
    """

    def __init__(
        self, state: RaftState, limits: SnapshotSettings, snapshot_index: int, needed_index: Callable[[], int | None]
    ) -> None:
        self._state = state
        self._limits = limits
        self._needed_index = needed_index
        self._durable_index = snapshot_index
        self._previous_index = 0  # of the snapshot before the latest durable one
        self.log_bytes = 0
        # (index, log_bytes) at each snapshot. Entries from before startup count as zero bytes.
        self._positions: deque[tuple[int, int]] = deque([(state.first_index, 0)])

    def on_frozen(self, index: int) -> None:
        """Record the log size at a snapshot that is about to be written."""
        self._positions.append((index, self.log_bytes))

    def on_durable(self, index: int) -> None:
        """Compact the log now that the snapshot at `index` is durable."""
        if not self._durable_index <= index <= self._state.applied_index:
            raise InvariantViolation(
                f"the durable snapshot at index {index} is not between the previous snapshot at {self._durable_index} "
                f"and the applied index {self._state.applied_index}"
            )
        self._previous_index, self._durable_index = self._durable_index, index
        target = min(self._oldest_retained(), self._previous_index)
        needed_index = self._needed_index()
        if needed_index is not None:
            target = min(target, needed_index)
        if target > self._previous_index:
            raise InvariantViolation(
                f"the log would be compacted to {target}, but crash recovery may need {self._previous_index}"
            )
        if target > self._state.first_index:
            self._state.compact_to(target)

    def _oldest_retained(self) -> int:
        """Return the oldest snapshot index within the retention limits for lagging followers."""
        limits, positions = self._limits, self._positions
        end = self._state.applied_index
        while len(positions) > 1:
            index, log_bytes = positions[0]
            if end - index <= limits.kept_entries and self.log_bytes - log_bytes <= limits.kept_bytes:
                break
            positions.popleft()
        return positions[0][0]

    def on_installed(self, index: int) -> None:
        """Reset after installing a snapshot from the leader."""
        self._durable_index = self._previous_index = index
        self._positions = deque([(index, self.log_bytes)])
