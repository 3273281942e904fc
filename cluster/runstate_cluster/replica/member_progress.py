"""How far each member is, how much room its disk has, how wrong its clock is, and whether new work is taken.

The leader knows it, and tells everybody once a second, with a frame that goes out anyway, so that any node can be asked
how the cluster does. It is for people: nothing is decided by it.
"""

from typing import NamedTuple

from runstate_cluster.raft.clocks import WallClock
from runstate_cluster.raft.messages import AppendEntries
from runstate_cluster.raft.replication import NO_REPORT, ClusterReport, Replication
from runstate_cluster.raft.state import RaftState
from runstate_cluster.replica.disk_monitor import DiskMonitor
from runstate_cluster.runtime.interfaces import Clocks
from runstate_cluster.runtime.metrics import Metrics

REPORT_INTERVAL_S = 1.0


class MemberReport(NamedTuple):
    """match_index: how much of the leader's log a member has durably. free_bytes: on its disk. clock_offset_ms: by how
    much its wall clock is ahead of the cluster's time. None of what it has not told lately.
    """

    match_index: int
    free_bytes: int | None
    clock_offset_ms: int | None


class MemberProgress:
    """clocks: of this node."""

    def __init__(
        self,
        engine: RaftState,
        replication: Replication,
        disk_space: DiskMonitor,
        wall_clock: WallClock,
        clocks: Clocks,
    ) -> None:
        self._state = engine
        self._wall_clock = wall_clock
        self._clocks = clocks
        self._replication = replication
        self._disk_monitor = disk_space
        self._reported_at: dict[str, float] = {}
        self._received: tuple[int, dict[str, MemberReport], str | None] = (0, {}, None)  # (term, what its leader told)

    def report_for(self, node_id: str, now: float) -> ClusterReport:
        """At the leader: what the next frame to this follower says of all; nothing when it was told just now."""
        if now < self._reported_at.get(node_id, float("-inf")) + REPORT_INTERVAL_S:
            return NO_REPORT
        self._reported_at[node_id] = now
        standings = {member: (match, free, offset) for member, (match, free, offset) in self._collect().items()}
        return standings, self._disk_monitor.exhausted

    def on_leader_message(self, frame: AppendEntries) -> None:
        """At a follower: a frame of the current leader came."""
        if frame.members is not None:
            standings = {member: MemberReport(*told) for member, told in frame.members.items()}
            self._received = frame.term, standings, frame.exhausted

    def reports(self) -> dict[str, MemberReport]:
        """By node id; of nobody when there is no leader, or it has told nothing yet."""
        if self._state.is_leader:
            return self._collect()
        return self._received[1] if self._is_report_current else {}

    @property
    def exhausted(self) -> str | None:
        """Why the leader takes no new work; None when it does, or there is none, or it has told nothing yet."""
        if self._state.is_leader:
            return self._disk_monitor.exhausted
        return self._received[2] if self._is_report_current else None

    @property
    def _is_report_current(self) -> bool:
        return self._received[0] == self._state.term and self._state.leader_id is not None

    def update_metrics(self, metrics: Metrics) -> None:
        """At the leader: how the others do; nothing elsewhere."""
        metrics.follower_lag = self._replication.lag()
        metrics.follower_free_bytes = self._replication.free_bytes()
        offsets_ms = self._clock_offsets_ms() if self._state.is_leader else {}
        metrics.member_clock_offset_seconds = {node_id: ms / 1000 for node_id, ms in offsets_ms.items()}

    def _clock_offsets_ms(self) -> dict[str, int]:
        return self._wall_clock.offsets_ms(self._clocks.wall_ms(), self._clocks.monotonic())

    def _collect(self) -> dict[str, MemberReport]:
        me, offsets = self._state.node_id, self._clock_offsets_ms()
        standings = {
            node_id: MemberReport(progress.match_index, progress.free_bytes, offsets.get(node_id))
            for node_id, progress in self._replication.progress.items()
        }
        standings[me] = MemberReport(self._state.last_index, self._disk_monitor.free_bytes, offsets.get(me))
        return standings
