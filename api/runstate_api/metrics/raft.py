"""Export the Raft metrics (`runstate_cluster.runtime.metrics`) with Prometheus names, help texts and labels."""

from collections.abc import Iterator
from dataclasses import fields

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from runstate_cluster.runtime.metrics import Histogram, Metrics

# The gauges and their help texts. Every other plain number is a counter.
GAUGES = {
    "term": "The current Raft term.",
    "is_leader": "1 while this node is the leader.",
    "commit_index": "The highest log index known to be committed.",
    "applied_index": "The highest log index that this node has applied.",
    "last_index": "The last index in this node's log.",
    "operations_waiting": "Operations queued on this node and not yet proposed.",
    "operations_pending": "Operations proposed by this node whose outcome is not yet known.",
    "digest_index": "On a follower, the log index up to which its outcomes were verified against the leader's.",
    "image_index": "The log index of this node's last durable snapshot.",
    "image_segment_records": "Finished records that this node keeps in its snapshot file instead of in memory.",
    "image_reorganizing": "1 while this node still has finished records to move within its snapshot file.",
    "wall_clock_alarm": "1 while no majority of the members' wall clocks agrees.",
    "disk_free_bytes": "Free space on the data directory's disk, measured every second.",
    "disk_low_mark_bytes": "The free space below which new work is rejected (disk_low_mib).",
    "disk_ballast": "1 while the ballast file exists.",
    "backup_every_seconds": "The interval between scheduled backups, or 0 without a backup_directory.",
    "backup_seconds": "Unix time of the newest backup in backup_directory, or 0 if there is none.",
    "disk_exhausted": "1 while this node is the leader and rejects new work for lack of disk space or memory.",
    "memory_used_bytes": "This node's memory, without the page cache and freed memory. 0 if it cannot be measured.",
    "memory_limit_bytes": "This node's tightest memory limit, less what other processes use of it.",
    "memory_high_mark_bytes": "The memory use from which new work is rejected.",
    "memory_low": "1 while this node uses 80 % of its memory high mark or more.",
    "memory_exhausted": "1 while this node is the leader and rejects new work because a voter lacks memory.",
}

# Help texts of the counters, histograms and per-member gauges.
_HELP = {
    "elections": "Elections in which this node was a candidate.",
    "leaderships": "Elections that this node won.",
    "entries_proposed": "Entries that this node appended as leader, excluding no-ops.",
    "operations_proposed": "Operations that this node appended as leader.",
    "operations_applied": "Operations that this node applied.",
    "operations_refused": "Operations rejected because a proposal queue was full.",
    "operations_exhausted": "Operations of this node's clients rejected for lack of disk space or memory.",
    "reads": "Linearizable reads.",
    "read_rounds": "ReadIndex rounds. One round can serve many reads.",
    "syncs": "WAL fsyncs.",
    "long_turns": "Iterations of the Raft loop that took over 100 ms.",
    "malformed_frames": "Malformed messages received from peers.",
    "due_stalls": "Entries proposed for a deadline that changed nothing.",
    "images": "Snapshots written.",
    "image_records": "Changed records written to snapshots.",
    "installs": "Snapshots installed from a leader.",
    "commit_seconds": "Time from appending an entry on the leader to its commit.",
    "apply_seconds": "Time to apply one entry to this node's state.",
    "sync_seconds": "WAL fsync latency.",
    "turn_seconds": "Duration of one iteration of the Raft loop.",
    "image_seconds": "Time from starting a snapshot until it is durable.",
    "follower_lag": "On the leader, how many entries each follower is behind.",
    "follower_free_bytes": "On the leader, the free space on each follower's disk.",
    "member_clock_offset_seconds": "On the leader, how far each member's wall clock is ahead of the cluster's time.",
}


def raft_metrics(metrics: Metrics) -> Iterator[Metric]:
    for field in fields(metrics):
        value = getattr(metrics, field.name)
        name = f"runstate_raft_{field.name}"
        description = _HELP.get(field.name, field.name.replace("_", " "))
        if isinstance(value, Histogram):
            yield histogram(name, description, value)
        elif isinstance(value, dict):
            gauge = GaugeMetricFamily(name, description, labels=("node",))
            for node, number in sorted(value.items()):
                gauge.add_metric((node,), number)
            yield gauge
        elif field.name in GAUGES:
            yield GaugeMetricFamily(name, GAUGES[field.name], value=value)
        else:
            yield CounterMetricFamily(name, description, value=value)


def histogram(name: str, description: str, observed: Histogram) -> Metric:
    bounds, total = buckets(observed)
    return HistogramMetricFamily(name, description, buckets=bounds, sum_value=total)


def buckets(observed: Histogram) -> tuple[list[tuple[str, float]], float]:
    """Return the cumulative count for each upper bound, and the sum."""
    count = 0.0
    found: list[tuple[str, float]] = []
    for bound, number in zip((*map(str, observed.bounds), "+Inf"), observed.buckets, strict=True):
        count += number
        found.append((bound, count))
    return found, observed.sum
