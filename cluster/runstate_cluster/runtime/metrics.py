"""Counters, gauges and histograms of the Raft loop. The HTTP layer formats and exports them.

Only the event loop's thread writes them. A reader may see an iteration's updates partly applied.
"""

from bisect import bisect_left
from dataclasses import dataclass, field

SECONDS = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Histogram:
    """Durations in seconds. `buckets[i]` counts those in (bounds[i-1], bounds[i]], and the last bucket the rest."""

    def __init__(self, bounds: tuple[float, ...] = SECONDS) -> None:
        self.bounds = bounds
        self.buckets = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def observe(self, seconds: float) -> None:
        self.buckets[bisect_left(self.bounds, seconds)] += 1
        self.sum += seconds

    @property
    def count(self) -> int:
        return sum(self.buckets)


@dataclass
class Metrics:
    """The metrics of one node. Counters cover the life of the process, and gauges are refreshed on each tick.

    Each attribute is exported as `runstate_raft_<attribute>`, so the names must not change. In them, "image" means
    snapshot and "turn" means an iteration of the Raft loop.

    Attributes:
        follower_lag: The number of entries that each follower is missing. Leader only.
        follower_free_bytes: Each follower's free disk space. Leader only.
        member_clock_offset_seconds: How far each member's clock is ahead of the cluster's time. Leader only.
    """

    elections: int = 0  # elections that this node started
    leaderships: int = 0  # elections that it won
    term: int = 0
    is_leader: int = 0
    commit_index: int = 0
    applied_index: int = 0
    last_index: int = 0
    entries_proposed: int = 0  # appended by this node as the leader, excluding no-ops
    operations_proposed: int = 0
    operations_applied: int = 0
    operations_waiting: int = 0  # queued on this node, not yet sent to the leader
    operations_pending: int = 0  # sent to the leader, outcome not yet known
    operations_refused: int = 0  # rejected because a queue was full
    operations_exhausted: int = 0  # operations of this node rejected for lack of disk space or memory
    disk_free_bytes: int = 0
    disk_low_mark_bytes: int = 0
    disk_ballast: int = 0  # 1 if the ballast file exists
    disk_exhausted: int = 0  # 1 if this leader rejects new work, for lack of disk space or memory
    memory_used_bytes: int = 0
    memory_limit_bytes: int = 0
    memory_high_mark_bytes: int = 0
    memory_low: int = 0  # 1 from the pressure at which this node warns
    memory_exhausted: int = 0  # 1 if this leader rejects new work for lack of memory
    backup_every_seconds: int = 0  # 0 without a backup directory
    backup_seconds: float = 0  # Unix time of the newest backup in that directory, or 0
    reads: int = 0
    read_rounds: int = 0
    syncs: int = 0
    long_turns: int = 0  # iterations that took over 100 ms
    malformed_frames: int = 0
    due_stalls: int = 0  # entries proposed for a deadline that changed nothing
    wall_clock_alarm: int = 0  # 1 if no majority of clocks agrees, so wall time follows the monotonic clock
    digest_index: int = 0  # last index at which this node's chain digest matched the leader's
    images: int = 0  # snapshots written
    image_records: int = 0  # changed records in those snapshots
    image_index: int = 0  # index of the last durable snapshot
    image_segment_records: int = 0  # finished records that are read from the snapshot instead of memory
    image_reorganizing: int = 0  # 1 while records remain to be moved into or between segments
    installs: int = 0  # snapshots installed from a leader
    commit_seconds: Histogram = field(default_factory=Histogram)  # from append to commit, on the leader
    apply_seconds: Histogram = field(default_factory=Histogram)  # per entry
    sync_seconds: Histogram = field(default_factory=Histogram)
    turn_seconds: Histogram = field(default_factory=Histogram)
    image_seconds: Histogram = field(default_factory=Histogram)  # from capturing the changes until they are durable
    follower_lag: dict[str, int] = field(default_factory=dict)
    follower_free_bytes: dict[str, int] = field(default_factory=dict)
    member_clock_offset_seconds: dict[str, float] = field(default_factory=dict)

    @property
    def free_memory_bytes(self) -> int | None:
        """The memory left below this node's limit, or None if it is not measured. Not exported."""
        return self.memory_limit_bytes - self.memory_used_bytes if self.memory_limit_bytes else None
