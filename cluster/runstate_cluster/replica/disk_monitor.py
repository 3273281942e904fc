"""Free disk space: watched, told to the leader, and acted upon before the file system is full.

There are three marks. Below `low` a node is low, and the leader takes no new work where that endangers what has been
promised. Below `ballast` a file that only holds room is given up, so that what ends work has room for longer. Below
`stop` the node ends by itself, with its files whole, and starts again only once there is room.

New work is refused, before it enters the log, while the leader is low, or while those who answer it are a majority only
with low ones among them. So one low follower of three keeps nobody from working: if its disk fills, its node ends and
the others go on. Where the last majority needs a low disk, every further entry brings a standstill nearer. Renewals,
hand-backs and due work go on in any case: they are small, and they end work. What is unknown (a member that tells
nothing) is not low; a leader judges its followers only after one election timeout, when all had time to tell.

Free bytes are read at most once a second, never for a request; acknowledgements carry what was read last.
"""

import logging
from dataclasses import dataclass
from pathlib import Path

from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.raft.proposal_queue import ProposalQueue
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.replication import Replication
from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime.fatal import Fatal
from runstate_cluster.runtime.filesystem import free_bytes, preallocate
from runstate_cluster.runtime.interfaces import DiskPort, Worker
from runstate_cluster.runtime.metrics import Metrics
from runstate_cluster.storage.data_directory import DataDirectoryError

BALLAST_FILE = "ballast"
POLL_S = 1.0
BALLAST_RETRY_S = 60.0  # after one that could not be made
MIB = 1 << 20

log = logging.getLogger("cluster.disk_space")


class NoDiskSpace(DataDirectoryError):
    """There is less room than a node needs to start. The message says where and how much."""


@dataclass(frozen=True)
class DiskThresholds:
    """All in bytes; low > ballast > stop. size: of the ballast file, 0 for none."""

    low: int
    ballast: int
    stop: int
    size: int

    @staticmethod
    def from_config(config: NodeConfig) -> "DiskThresholds":
        return DiskThresholds(
            config.disk_low_mib * MIB,
            config.disk_ballast_mib * MIB,
            config.disk_stop_mib * MIB,
            config.ballast_size_mib * MIB,
        )


class LocalDisk:
    """`runstate_cluster.runtime.interfaces.DiskPort` of a data directory."""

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


def prepare_disk(disk: DiskPort, marks: DiskThresholds) -> None:
    """Before a node writes anything: see that there is room, and make the ballast if there is room for that too.

    Raises NoDiskSpace below the stop mark, OSError when the disk cannot be asked.
    """
    if disk.free_bytes() < marks.stop:
        disk.release_ballast()
    free = disk.free_bytes()
    if free < marks.stop:
        raise NoDiskSpace(
            f"{disk} has {free // MIB} MiB free, and a node does not start below {marks.stop // MIB} MiB "
            "(disk_stop_mib): free space there; nothing that was acknowledged is lost"
        )
    if not disk.has_ballast and free >= marks.low + marks.size:
        try:
            disk.make_ballast()
        except OSError as error:
            log.warning("no ballast in %s: %s", disk, error.strerror)


class DiskMonitor:
    """This node's disk, and at the leader everybody's. longest_s: of the election timeout."""

    def __init__(
        self,
        disk: DiskPort,
        marks: DiskThresholds,
        engine: RaftState,
        quorum: Quorum,
        replication: Replication,
        intake: ProposalQueue,
        worker: Worker,
        metrics: Metrics,
        end: Fatal,
        longest_s: float,
    ) -> None:
        self._disk = disk
        self._thresholds = marks
        self._state = engine
        self._quorum = quorum
        self._replication = replication
        self._queue = intake
        self._worker = worker
        self._metrics = metrics
        self._fatal = end
        self._max_timeout_s = longest_s
        self._poll_at = float("-inf")
        self._ballast_at = float("-inf")  # not before then is one made
        self._leader_since: tuple[int, float] = (0, 0.0)  # (term that this node leads, since when)
        self.free_bytes = disk.free_bytes()
        metrics.disk_free_bytes, metrics.disk_low_mark_bytes = self.free_bytes, marks.low

    def tick(self, now: float) -> None:
        """Called several times a second."""
        if now >= self._poll_at:
            self._poll_at = now + POLL_S
            self._poll(now)
        refusal = self._rejection_reason(now) if self._state.is_leader else None
        if (refusal is None) != (self._queue.exhausted is None):
            if refusal is not None:
                log.warning("new work is refused: %s", refusal)
            elif self._state.is_leader:
                log.warning("new work is taken again: there is room on the disks")
        self._queue.exhausted = refusal
        self._metrics.disk_exhausted = int(refusal is not None)

    @property
    def exhausted(self) -> str | None:
        """Why this leader takes no new work; None when it does, or does not lead."""
        return self._queue.exhausted if self._state.is_leader else None

    # ------------------------------------------------------------------ this node's disk

    def _poll(self, now: float) -> None:
        disk, marks = self._disk, self._thresholds
        free = disk.free_bytes()
        has_ballast = disk.has_ballast
        if free < marks.ballast and has_ballast:
            log.warning(
                "%s has %d MiB free, less than %d (disk_ballast_mib): the ballast is given up; free space there",
                disk,
                free // MIB,
                marks.ballast // MIB,
            )
            disk.release_ballast()
            free, has_ballast = disk.free_bytes(), False
        if free < marks.stop:
            self._fatal(
                f"{disk} has {free // MIB} MiB free, less than {marks.stop // MIB} (disk_stop_mib): free space there, "
                "then start this node again; nothing that was acknowledged is lost"
            )
        if self._is_low(free) != self._is_low(self.free_bytes):
            if self._is_low(free):
                text = "%s has %d MiB free, less than %d (disk_low_mib): free space there, or new work is refused"
            else:
                text = "%s has %d MiB free, and so no less than %d (disk_low_mib) any more"
            log.warning(text, disk, free // MIB, marks.low // MIB)
        if not has_ballast and marks.size and free >= marks.low + marks.size and now >= self._ballast_at:
            self._ballast_at = now + BALLAST_RETRY_S
            self._worker.submit(self._make_ballast)
        self.free_bytes = free
        self._metrics.disk_free_bytes, self._metrics.disk_ballast = free, int(has_ballast)

    def _make_ballast(self) -> None:
        """In the image thread: some file systems write every block of it."""
        try:
            self._disk.make_ballast()
        except OSError as error:
            log.warning("no ballast in %s: %s", self._disk, error.strerror)

    def _is_low(self, free: int | None) -> bool:
        return free is not None and free < self._thresholds.low

    # ------------------------------------------------------------------ the leader's judgement

    def _rejection_reason(self, now: float) -> str | None:
        """Why new work is refused, for whoever asked for it; None when it is not."""
        me = self._state.node_id
        if self._is_low(self.free_bytes):
            return self._describe({me: self.free_bytes})
        if self._leader_since[0] != self._state.term:
            self._leader_since = (self._state.term, now)
        if now - self._leader_since[1] < self._max_timeout_s:
            return None
        answering = self._replication.responded_since(now - self._max_timeout_s)
        free = {node_id: self._replication.progress[node_id].free_bytes for node_id in answering}
        low = {node_id: known for node_id, known in free.items() if known is not None and self._is_low(known)}
        if self._quorum.is_majority({me, *answering}) and not self._quorum.is_majority({me, *answering} - low.keys()):
            return self._describe(low)
        return None

    def _describe(self, low: dict[str, int]) -> str:
        disks = ", ".join(f"{node_id} has {free // MIB} MiB" for node_id, free in sorted(low.items()))
        return (
            f"too little disk space is free: {disks}, and below {self._thresholds.low // MIB} MiB (disk_low_mib) no new "
            "work is taken; free space there. Reads, renewals and hand-backs go on"
        )
