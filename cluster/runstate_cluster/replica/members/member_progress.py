"""Share each member's replication progress, free disk space, memory and clock offset with all nodes.

The leader adds this report to an AppendEntries once a second, together with whether it rejects new work. Any node can
then serve the cluster's status. The report is informational, and no decision depends on it.
"""

from typing import NamedTuple

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.messages import AppendEntries
from runstate_cluster.raft.replication import NO_REPORT, ClusterReport, Replication
from runstate_cluster.replica.disk_monitor import DiskMonitor
from runstate_cluster.replica.exhaustion import ExhaustionGuard
from runstate_cluster.runtime.interfaces import MemoryReading
from runstate_cluster.runtime.metrics import Metrics

REPORT_INTERVAL_S = 1.0


class MemberReport(NamedTuple):
    """One member's state as the leader sees it. A value is None if the member has not reported it recently.

    Attributes:
        match_index: The last entry of the leader's log that is durable on the member.
        free_bytes: The member's free disk space.
        clock_offset_ms: How far the member's clock is ahead of the cluster's time.
    """

    match_index: int
    free_bytes: int | None
    clock_offset_ms: int | None


class MemberProgress:
    """Builds the report on the leader, and stores the latest one on a follower."""

    def __init__(
        self, context: RaftContext, replication: Replication, disk_monitor: DiskMonitor, guard: ExhaustionGuard
    ) -> None:
        self._state = context.state
        self._wall_clock = context.wall_clock
        self._clocks = context.clocks
        self._replication = replication
        self._disk_monitor = disk_monitor
        self._guard = guard
        self._received_memory: dict[str, MemoryReading] = {}
        self._reported_at: dict[str, float] = {}
        self._received: tuple[int, dict[str, MemberReport], str | None] = (0, {}, None)  # (term, reports, exhausted)

    def report_for(self, node_id: str, now: float) -> ClusterReport:
        """Return the report for the next frame to a follower, or NO_REPORT if it received one recently."""
        if now < self._reported_at.get(node_id, float("-inf")) + REPORT_INTERVAL_S:
            return NO_REPORT
        self._reported_at[node_id] = now
        reports = {member: (match, free, offset) for member, (match, free, offset) in self._collect().items()}
        return reports, self._guard.exhausted, self.memory()

    def on_leader_message(self, frame: AppendEntries) -> None:
        """Store the report in a frame from the current leader, if it has one."""
        if frame.members is not None:
            reports = {member: MemberReport(*fields) for member, fields in frame.members.items()}
            self._received = frame.term, reports, frame.exhausted
            self._received_memory = frame.memory or {}

    def reports(self) -> dict[str, MemberReport]:
        """Return the reports by node ID. Empty if there is no leader or it has not reported yet."""
        if self._state.is_leader:
            return self._collect()
        return self._received[1] if self._is_report_current else {}

    def memory(self) -> dict[str, MemoryReading]:
        """Return the known memory readings by node ID. This node's own needs no leader."""
        known: dict[str, MemoryReading | None] = {}
        if self._state.is_leader:
            known |= {node_id: progress.memory for node_id, progress in self._replication.progress.items()}
        elif self._is_report_current:
            known |= self._received_memory
        known[self._state.node_id] = self._guard.memory
        return {node_id: reading for node_id, reading in known.items() if reading is not None}

    @property
    def exhausted(self) -> str | None:
        """Why the leader rejects new work, or None if it accepts work or its state is unknown."""
        if self._state.is_leader:
            return self._guard.exhausted
        return self._received[2] if self._is_report_current else None

    @property
    def _is_report_current(self) -> bool:
        return self._received[0] == self._state.term and self._state.leader_id is not None

    def update_metrics(self, metrics: Metrics) -> None:
        """Set the per-member gauges, which are empty on a follower."""
        metrics.follower_lag = self._replication.lag()
        metrics.follower_free_bytes = self._replication.free_bytes()
        offsets_ms = self._clock_offsets_ms() if self._state.is_leader else {}
        metrics.member_clock_offset_seconds = {node_id: ms / 1000 for node_id, ms in offsets_ms.items()}

    def _clock_offsets_ms(self) -> dict[str, int]:
        return self._wall_clock.offsets_ms(self._clocks.wall_ms(), self._clocks.monotonic())

    def _collect(self) -> dict[str, MemberReport]:
        me, offsets = self._state.node_id, self._clock_offsets_ms()
        reports = {
            node_id: MemberReport(progress.match_index, progress.free_bytes, offsets.get(node_id))
            for node_id, progress in self._replication.progress.items()
        }
        reports[me] = MemberReport(self._state.last_index, self._disk_monitor.free_bytes, offsets.get(me))
        return reports
