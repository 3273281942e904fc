"""The counters of the Raft core (`runstate_cluster.runtime.metrics`) with the names, help and labels that Prometheus gets."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from runstate_cluster.runtime.metrics import Histogram, Metrics

# Everything else there is a counter.
GAUGES = {
    "term": "the current term",
    "is_leader": "1 while this node leads",
    "commit_index": "log index up to which a majority has the log",
    "applied_index": "log index up to which this node's state has come",
    "last_index": "the last log index of this node",
    "operations_waiting": "operations at this node that are not on their way yet",
    "operations_pending": "operations of this node whose outcome is not known yet",
    "digest_index": "at a follower: log index up to which its outcomes were compared with the leader's and the same",
    "image_index": "log index up to which the state is in this node's last durable image",
    "wall_clock_alarm": "1 while no majority of clocks agrees",
    "disk_free_bytes": "free on the disk of the data directory, as it looked within the last second",
    "disk_low_mark_bytes": "new work is refused below so many (disk_low_mib)",
    "disk_ballast": "1 while the ballast is there",
    "backup_every_seconds": "time between two backups in this node's backup_directory, 0 when it has none",
    "backup_seconds": "Unix time of the newest backup there, 0 when there is none",
    "disk_exhausted": "1 while this node leads and refuses new work for want of disk space",
}


def raft_metrics(metrics: Metrics) -> Iterator[Metric]:
    for field in fields(metrics):
        value = getattr(metrics, field.name)
        name = f"runstate_raft_{field.name}"
        if isinstance(value, Histogram):
            yield histogram(name, field.name.replace("_", " "), value)
        elif isinstance(value, dict):
            gauge = GaugeMetricFamily(name, field.name.replace("_", " "), labels=("node",))
            for node, number in sorted(value.items()):
                gauge.add_metric((node,), number)
            yield gauge
        elif field.name in GAUGES:
            yield GaugeMetricFamily(name, GAUGES[field.name], value=value)
        else:
            yield CounterMetricFamily(name, field.name.replace("_", " "), value=value)


def histogram(name: str, about: str, observed: Histogram) -> Metric:
    bounds, total = buckets(observed)
    return HistogramMetricFamily(name, about, buckets=bounds, sum_value=total)


def buckets(observed: Histogram) -> tuple[list[tuple[str, float]], float]:
    """Cumulative counts by upper bound, as the format wants them, and the sum."""
    count = 0.0
    found: list[tuple[str, float]] = []
    for bound, number in zip((*map(str, observed.bounds), "+Inf"), observed.buckets, strict=True):
        count += number
        found.append((bound, count))
    return found, observed.sum
