"""Intervals and size limits for snapshots, log compaction and snapshot transfers.

Tests use smaller values. A node uses the defaults, except that the `log_kept_entries` option sets `kept_entries`.
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class SnapshotSettings:
    """Snapshot settings.

    Attributes:
        every_s: Interval between snapshots, and so roughly how much log a restart replays.
        kept_entries: Maximum number of entries retained for lagging followers. A follower that is further behind
            receives a snapshot.
        kept_bytes: Maximum size of those entries.
        chunk_bytes: Size of one chunk of a transfer.
        window_chunks: Maximum number of unacknowledged chunks.
        transfer_log_bytes: How much the log may grow during a transfer before it restarts with a newer snapshot.
        stalled_s: Time without progress after which a transfer is aborted.
        retry_s: Delay before retrying a failed transfer.
        compare_every_s: Interval between state hash checks.
        reorganize_every_s: Interval between steps that move records into or out of segments in the background.
        reorganize_bytes: How much one such step reads.
    """

    every_s: float = 0.5
    kept_entries: int = 10_000
    kept_bytes: int = 64 << 20
    chunk_bytes: int = 256 << 10
    window_chunks: int = 4
    transfer_log_bytes: int = 1 << 30
    stalled_s: float = 30.0
    retry_s: float = 1.0
    compare_every_s: float = 60.0
    reorganize_every_s: float = 0.1
    reorganize_bytes: int = 512 << 10
