"""How far each member is, how much room its disk has, how wrong its clock is, and whether new work is taken.

The leader knows it, and tells everybody once a second, with a frame that goes out anyway, so that any node can be asked
how the cluster does. It is for people: nothing is decided by it.
"""

from typing import NamedTuple

from runstate_cluster.raft.clocks import WallClock
from runstate_cluster.raft.messages import AppendEntries
from runstate_cluster.raft.replication import NOTHING, Replication, Telling
from runstate_cluster.raft.state import Engine
from runstate_cluster.replica.disk_monitor import DiskSpace
from runstate_cluster.runtime.interfaces import Clocks
from runstate_cluster.runtime.metrics import Metrics

TOLD_EVERY_S = 1.0


class Standing(NamedTuple):
    """match_index: how much of the leader's log a member has durably. free_bytes: on its disk. clock_offset_ms: by how
    much its wall clock is ahead of the cluster's time. None of what it has not told lately.
    """

    match_index: int
    free_bytes: int | None
    clock_offset_ms: int | None


class Standings:
    """clocks: of this node."""

    def __init__(
        self, engine: Engine, replication: Replication, disk_space: DiskSpace, wall_clock: WallClock, clocks: Clocks
    ) -> None:
        self._engine = engine
        self._wall_clock = wall_clock
        self._clocks = clocks
        self._replication = replication
        self._disk_space = disk_space
        self._told_at: dict[str, float] = {}
        self._heard: tuple[int, dict[str, Standing], str | None] = (0, {}, None)  # (term, what its leader told)

    def tell(self, node_id: str, now: float) -> Telling:
        """At the leader: what the next frame to this follower says of all; nothing when it was told just now."""
        if now < self._told_at.get(node_id, float("-inf")) + TOLD_EVERY_S:
            return NOTHING
        self._told_at[node_id] = now
        standings = {member: (match, free, offset) for member, (match, free, offset) in self._at_leader().items()}
        return standings, self._disk_space.exhausted

    def hear(self, frame: AppendEntries) -> None:
        """At a follower: a frame of the current leader came."""
        if frame.members is not None:
            standings = {member: Standing(*told) for member, told in frame.members.items()}
            self._heard = frame.term, standings, frame.exhausted

    def known(self) -> dict[str, Standing]:
        """By node id; of nobody when there is no leader, or it has told nothing yet."""
        if self._engine.is_leader:
            return self._at_leader()
        return self._heard[1] if self._heard_from_leader else {}

    @property
    def exhausted(self) -> str | None:
        """Why the leader takes no new work; None when it does, or there is none, or it has told nothing yet."""
        if self._engine.is_leader:
            return self._disk_space.exhausted
        return self._heard[2] if self._heard_from_leader else None

    @property
    def _heard_from_leader(self) -> bool:
        return self._heard[0] == self._engine.term and self._engine.leader_id is not None

    def gauge(self, metrics: Metrics) -> None:
        """At the leader: how the others do; nothing elsewhere."""
        metrics.follower_lag = self._replication.lag()
        metrics.follower_free_bytes = self._replication.free_bytes()
        offsets_ms = self._clock_offsets_ms() if self._engine.is_leader else {}
        metrics.member_clock_offset_seconds = {node_id: ms / 1000 for node_id, ms in offsets_ms.items()}

    def _clock_offsets_ms(self) -> dict[str, int]:
        return self._wall_clock.offsets_ms(self._clocks.wall_ms(), self._clocks.monotonic())

    def _at_leader(self) -> dict[str, Standing]:
        me, offsets = self._engine.node_id, self._clock_offsets_ms()
        standings = {
            node_id: Standing(progress.match_index, progress.free_bytes, offsets.get(node_id))
            for node_id, progress in self._replication.progress.items()
        }
        standings[me] = Standing(self._engine.last_index, self._disk_space.free_bytes, offsets.get(me))
        return standings
