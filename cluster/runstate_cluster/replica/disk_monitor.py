"""Monitor free disk space and act before the file system fills up.

There are three thresholds:

- Below `low`, the node counts as low on space, and the leader may reject new work.
- Below `ballast`, the node deletes its ballast file, which leaves more space for running work to finish.
- Below `stop`, the node exits with its files intact, and does not start until space is freed.

The leader rejects new work (see `exhaustion`) if the leader itself is low, or if it cannot form a quorum without
a low follower. One low follower out of three nodes therefore blocks nothing: if its disk fills, it exits and the others
continue. Renewals, releases, acks, nacks and expirations are always accepted, because they are small and let work
finish. A follower that has not reported its space is not low. A new leader waits one election timeout for reports
before it evaluates its followers.

Free space is read at most once a second, never per request. Followers send the latest reading in each acknowledgement.
"""

import logging
from dataclasses import dataclass
from pathlib import Path

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.replication import Replication
from runstate_cluster.runtime.filesystem import free_bytes, preallocate
from runstate_cluster.runtime.interfaces import DiskPort, Worker
from runstate_cluster.storage.data_directory import DataDirectoryError

BALLAST_FILE = "ballast"
POLL_S = 1.0
BALLAST_RETRY_S = 60.0  # minimum interval between attempts to create the ballast
MIB = 1 << 20

log = logging.getLogger("cluster.disk_space")


class NoDiskSpace(DataDirectoryError):
    """There is too little free disk space to start the node."""


@dataclass(frozen=True)
class DiskThresholds:
    """Free space thresholds in bytes, with low > ballast > stop. `size` is that of the ballast file, or 0 for none."""

    low: int
    ballast: int
    stop: int
    size: int

    @staticmethod
    def from_config(config: NodeConfig) -> DiskThresholds:
        return DiskThresholds(
            config.disk_low_mib * MIB,
            config.disk_ballast_mib * MIB,
            config.disk_stop_mib * MIB,
            config.ballast_size_mib * MIB,
        )


class LocalDisk:
    """Implements `DiskPort` for a data directory."""

    def __init__(self, path: Path, ballast_bytes: int) -> None:
        self.path = path
        self._ballast = path / BALLAST_FILE
        self._size = ballast_bytes

    def __str__(self) -> str:
        return str(self.path)

    def free_bytes(self) -> int:
        return free_bytes(self.path)

    @property
    def has_ballast(self) -> bool:
        try:
            return self._ballast.stat().st_size == self._size > 0
        except FileNotFoundError:
            return False

    def make_ballast(self) -> None:
        self.release_ballast()
        if self._size:
            preallocate(self._ballast, self._size)

    def release_ballast(self) -> None:
        self._ballast.unlink(missing_ok=True)


def prepare_disk(disk: DiskPort, thresholds: DiskThresholds) -> None:
    """Check free space at startup, before any write, and create the ballast if there is enough.

    Raises:
        NoDiskSpace: Free space is below the stop threshold.
        OSError: Free space could not be read.
    """
    if disk.free_bytes() < thresholds.stop:
        disk.release_ballast()
    free = disk.free_bytes()
    if free < thresholds.stop:
        raise NoDiskSpace(
            f"{disk} has {free // MIB} MiB free, and a node does not start below {thresholds.stop // MIB} MiB "
            "(disk_stop_mib); free some space. No acknowledged write is lost"
        )
    if not disk.has_ballast and free >= thresholds.low + thresholds.size:
        try:
            disk.make_ballast()
        except OSError as error:
            log.warning("failed to create the ballast file in %s: %s", disk, error.strerror)


class DiskMonitor:
    """Monitors this node's disk and, on the leader, the followers' reports."""

    def __init__(
        self, context: RaftContext, disk: DiskPort, thresholds: DiskThresholds, replication: Replication, worker: Worker
    ) -> None:
        self._disk = disk
        self._thresholds = thresholds
        self._state = context.state
        self._quorum = context.quorum
        self._replication = replication
        self._worker = worker
        self._metrics = context.metrics
        self._fatal = context.fatal
        self._max_timeout_s = context.max_timeout_s
        self._poll_at = float("-inf")
        self._ballast_at = float("-inf")  # earliest time of the next attempt to create the ballast
        self._leader_since: tuple[int, float] = (0, 0.0)  # (term that this node leads, since when)
        self.free_bytes = disk.free_bytes()
        self._metrics.disk_free_bytes = self.free_bytes
        self._metrics.disk_low_mark_bytes = thresholds.low

    def tick(self, now: float) -> None:
        """Poll the disk if due. Called several times a second."""
        if now >= self._poll_at:
            self._poll_at = now + POLL_S
            self._poll(now)

    # ------------------------------------------------------------------ this node's disk

    def _poll(self, now: float) -> None:
        disk, thresholds = self._disk, self._thresholds
        free = disk.free_bytes()
        has_ballast = disk.has_ballast
        if free < thresholds.ballast and has_ballast:
            log.warning(
                "%s has %d MiB free, less than %d (disk_ballast_mib): deleting the ballast file; free some space",
                disk,
                free // MIB,
                thresholds.ballast // MIB,
            )
            disk.release_ballast()
            free, has_ballast = disk.free_bytes(), False
        if free < thresholds.stop:
            self._fatal(
                f"{disk} has {free // MIB} MiB free, less than {thresholds.stop // MIB} (disk_stop_mib); "
                "free some space, then restart the node. No acknowledged write is lost"
            )
        if self._is_low(free) != self._is_low(self.free_bytes):
            if self._is_low(free):
                text = "%s has %d MiB free, less than %d (disk_low_mib); free some space, or new work may be rejected"
            else:
                text = "%s has %d MiB free and is no longer below %d (disk_low_mib)"
            log.warning(text, disk, free // MIB, thresholds.low // MIB)
        if not has_ballast and thresholds.size and free >= thresholds.low + thresholds.size and now >= self._ballast_at:
            self._ballast_at = now + BALLAST_RETRY_S
            self._worker.submit(self._make_ballast)
        self.free_bytes = free
        self._metrics.disk_free_bytes, self._metrics.disk_ballast = free, int(has_ballast)

    def _make_ballast(self) -> None:
        """Create the ballast. Runs in the snapshot thread, because some file systems write every block."""
        try:
            self._disk.make_ballast()
        except OSError as error:
            log.warning("failed to create the ballast file in %s: %s", self._disk, error.strerror)

    def _is_low(self, free: int | None) -> bool:
        return free is not None and free < self._thresholds.low

    # ------------------------------------------------------------------ the leader's decision

    def rejection_reason(self, now: float) -> str | None:
        """Return the error message for clients if new work must be rejected, otherwise None."""
        me = self._state.node_id
        if self._is_low(self.free_bytes):
            return self._describe({me: self.free_bytes})
        if self._leader_since[0] != self._state.term:
            self._leader_since = (self._state.term, now)
        if now - self._leader_since[1] < self._max_timeout_s:
            return None
        responsive = self._replication.responded_since(now - self._max_timeout_s)
        free = {node_id: self._replication.progress[node_id].free_bytes for node_id in responsive}
        low = {node_id: known for node_id, known in free.items() if known is not None and self._is_low(known)}
        if self._quorum.is_majority({me, *responsive}) and not self._quorum.is_majority({me, *responsive} - low.keys()):
            return self._describe(low)
        return None

    def _describe(self, low: dict[str, int]) -> str:
        disks = ", ".join(f"{node_id} has {free // MIB} MiB" for node_id, free in sorted(low.items()))
        return (
            f"not enough free disk space: {disks}, and new work is rejected below {self._thresholds.low // MIB} MiB "
            "(disk_low_mib); free some space. Reads, renewals, releases, acks and nacks still work"
        )
