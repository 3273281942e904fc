"""Measure what ended service requests cost a node in records, memory and disk, and how long its reports take.

    python -m ops.bench.service.retention [--requests 100000]

Each cost is the difference between two sizes, so that what is bounded does not count.
"""

import argparse
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from decimal import Decimal
from multiprocessing import get_context
from typing import Any

import psutil

from chaos.harness.cluster import Cluster
from chaos.harness.scratch import scratch_directory
from ops.bench.framework import tables
from ops.bench.framework.figures import Figure
from ops.bench.framework.load import UnexpectedResponse
from ops.bench.framework.offline_node import snapshot_bytes
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.service.deployment import customer_of
from ops.bench.service.recording import Recording, record_request
from ops.bench.service.replay import write_ended_requests
from runstate_api.cli.core.table import table

REQUESTS = 5_000  # at a quarter of this, the space has reached its limit of events
_PACE_MS = 2_000
_SPAN_MAX_MS = 12 * 3_600_000  # the service's shared results last a day
_EXPIRING_TABLES = ("holds", "idempotency", "idempotency_acknowledged", "reservations")
_TIMEOUT_SECONDS = 600.0
_READS = 3

_RUNS = "/scopes?order=newest&excludeGroups=true"
_BY_RUN = "/spending?period=all&by=run"
_REPORTS = {
    "Run list": _RUNS,
    "Run list by tag": f"{_RUNS}&tag=customer%3D{customer_of(0)}",
    "Run list by a tag that no run has": f"{_RUNS}&tag=customer%3Dnobody",
    "Run list by state": f"{_RUNS}&effective=COMPLETED",
    "Spending by run": _BY_RUN,
    "Spending by customer": "/spending?period=all&by=tag&tag=customer",
    "Storage report": "/ops/storage",
}


def measure(bench: Bench, requests: int) -> list[Figure]:
    recording, fewer = record_request(), requests // 4
    added, pace_ms = requests - fewer, min(_PACE_MS, _SPAN_MAX_MS // requests)
    with (
        scratch_directory("ended") as directory,
        Cluster(directory / "small", count=1) as small,
        Cluster(directory / "large", count=1) as large,
    ):
        with ProcessPoolExecutor(2, mp_context=get_context("spawn")) as pool:
            writes = [
                pool.submit(write_ended_requests, node.data, node.id, recording, size, pace_ms)
                for node, size in ((small.nodes[0], fewer), (large.nodes[0], requests))
            ]
            before, after = (write.result() for write in writes)
        records = {name: round((count - before.records[name]) / added) for name, count in after.records.items()}
        if bench.quick:
            del records["events"]  # so few requests do not reach the limit
        _check_records(records, recording)
        disk_bytes = snapshot_bytes(large.nodes[0].data) - snapshot_bytes(small.nodes[0].data)

        def turn() -> dict[str, float]:
            with _restarted(small) as base_bytes:
                pass
            with _restarted(large) as memory_bytes:
                times = {label: _median_ms(large, recording, path) for label, path in _REPORTS.items()}
                times["all_pages"] = _read_all_spending(large, recording, requests)
            return {"memory": (memory_bytes - base_bytes) / added / 1000, **times}

        rounds = bench.alternate({OURS: turn}, rounds=3)
    running_bytes = after.memory_bytes - before.memory_bytes
    return [
        Figure("Records per ended request", "", [sum(records.values())]),
        Figure("Memory per ended request, while running", "kB", [round(running_bytes / added / 1000, 2)]),
        rounds.figure("Memory per ended request, after a restart", "memory", "kB"),
        Figure("Disk per ended request", "kB", [round(disk_bytes / added / 1000, 2)]),
        *(rounds.figure(f"{label}, with {requests:,} requests", label, "ms") for label in _REPORTS),
        rounds.figure(f"Spending by run, all pages, with {requests:,} requests", "all_pages", "ms"),
    ]


def _check_records(replayed: Mapping[str, int], recording: Recording) -> None:
    """Raise UnexpectedResponse unless a copy leaves the records of the real request, and none in bounded tables."""
    real = {name: count for name, count in recording.records.items() if name not in ("events", *_EXPIRING_TABLES)}
    if (found := {name: count for name, count in replayed.items() if count}) != real:
        raise UnexpectedResponse(f"a replayed request leaves the records {found}, but a real one leaves {real}")


@contextmanager
def _restarted(cluster: Cluster) -> Iterator[int]:
    """Start the node, and yield its anonymous resident memory."""
    (node,) = cluster.nodes
    node.by_fork = False  # a forked node shares pages with its parent
    node.start()
    try:
        cluster.wait_ready(within_seconds=_TIMEOUT_SECONDS)
        memory = psutil.Process(node.program.pid).memory_info()
        yield memory.rss - memory.shared
    finally:
        node.program.kill()


def _median_ms(cluster: Cluster, recording: Recording, path: str) -> float:
    durations = []
    for _ in range(_READS):
        began = time.perf_counter()
        _get(cluster, recording, path)
        durations.append(time.perf_counter() - began)
    return 1000 * statistics.median(durations)


def _read_all_spending(cluster: Cluster, recording: Recording, requests: int) -> float:
    """Return the milliseconds for all pages. Raises UnexpectedResponse unless both budgets show each request's bill."""
    began, billed, path = time.perf_counter(), 0, _BY_RUN
    while True:
        page = _get(cluster, recording, path)
        billed += sum(Decimal(row["amount"]) == recording.bill for row in page["spending"])
        if not page.get("nextCursor"):
            break
        path = f"{_BY_RUN}&cursor={page['nextCursor']}"
    if billed != 2 * (recording.number + requests):
        raise UnexpectedResponse(f"{billed} rows show {recording.bill}, after {recording.number + requests} requests")
    return 1000 * (time.perf_counter() - began)


def _get(cluster: Cluster, recording: Recording, path: str) -> dict[str, Any]:
    reply = cluster.nodes[0].call("GET", recording.space_path + path, key=recording.api_key)
    if reply.status != 200:
        raise UnexpectedResponse(f"GET {path} returned HTTP {reply.status}: {reply.body}")
    return reply.body


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="ops.bench.service.retention", description="Measure ended service requests.")
    parser.add_argument("--requests", type=int, default=REQUESTS, help=f"the larger size; at least {REQUESTS}")
    if (requests := parser.parse_args(arguments).requests) < REQUESTS:
        parser.error(f"--requests must be at least {REQUESTS}, or bounded data would count as retained")
    for header, rows in tables.build(measure(Bench(), requests)):
        print(table(header, rows))


if __name__ == "__main__":
    main()
