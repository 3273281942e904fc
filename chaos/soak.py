"""Soak test: sustained SDK traffic in two spaces of a local three-node cluster, without injected faults.

It fails on a stall, a 429 or 500 response, a node restart, a wrong result or an inexact total. It also fails if the
traffic did not use bulk requests, merged requests, known results and segments, or if a node has accumulated garbage.
A further space streams text, and must leave no stream and no reader behind.
The default duration is longer than the 15 minutes for which idempotency records are kept.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor, wait
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil

import runstate
from chaos.checks.coverage import check_segments
from chaos.harness.garbage import collect_garbage, probe_environ
from chaos.harness.local_cluster import LocalCluster, local_cluster
from chaos.harness.waiting import eventually
from chaos.soak_failures import send_failures
from chaos.soak_streams import StreamTotals, send_streams
from chaos.soak_traffic import JOBS_PER_REQUEST, repeat_calls, send_traffic

SPACES = ("first", "second")
PROGRESS_SECONDS = 60
GARBAGE_MAX = 200  # objects per node: msgspec leaves a few when it first meets a type
STREAM_TABLES = ("streams", "stream_chunks")
RELEASE_SECONDS = 30  # for the nodes to delete purged streams, and to notice closed connections
REQUIRED_OPERATIONS = (
    "groups.submit-many",
    "tasks.admit-many",
    "messages.complete-many",
    "events.watch",
    "calls.begin",
    "calls.end",
    "streams.append",
)


def _responses(cluster: LocalCluster) -> Iterator[tuple[dict[str, str], int]]:
    """Yield the labels and counts of the nodes' responses, which include the errors that the SDK retried."""
    for node in cluster.nodes:
        for sample in node.samples("runstate_requests_total"):
            yield sample.labels, int(sample.value)


def check_operations(successes: Mapping[str, int], single_jobs: int = 0) -> Iterator[str]:
    """Check that the SDK used the bulk and merged operations, given the number of 200 responses by operation.

    `single_jobs` is the number of jobs that were sent alone, and whose results are therefore read alone.
    """
    for name in REQUIRED_OPERATIONS:
        if not successes.get(name):
            yield f"no {name} request succeeded"
    if (reads := successes.get("tasks.get", 0) - single_jobs) > 0:
        yield f"{reads} results were read one by one, instead of arriving with watch events"


def _check_known_results(cluster: LocalCluster, options: dict[str, Any], questions: list[int]) -> Iterator[str]:
    """Repeat the first calls on the idle cluster. Only the new client's setup may reach the log."""
    before = cluster.metric("runstate_raft_operations_proposed_total")
    yield from repeat_calls(options, questions)
    if (logged := cluster.metric("runstate_raft_operations_proposed_total") - before) >= len(questions):
        yield f"{len(questions)} calls with known results added {logged:.0f} operations to the log"


def _most(cluster: LocalCluster, metric: str, **labels: str) -> int:
    """Return the highest value of a gauge on any node."""
    return max(int(cluster.metric(metric, [node], **labels)) for node in cluster.nodes)


def _check_streams_are_released(cluster: LocalCluster, options: dict[str, Any], totals: StreamTotals) -> Iterator[str]:
    """Check that streams have ended with their retention, and that nothing remains once their run is purged."""
    retained = sum(time.monotonic() < until for until in totals.retained_until)
    if (stored := _most(cluster, "runstate_machine_records", table="streams")) > retained:
        yield f"a node stores {stored:,} streams, but only {retained:,} are within their retention"
    with runstate.Runstate(**options) as client:
        client.scope(totals.run_id).cancel()
        client.scope(totals.run_id).purge()

    def leftovers() -> dict[str, int]:
        records = {table: _most(cluster, "runstate_machine_records", table=table) for table in STREAM_TABLES}
        return records | {"long polls": _most(cluster, "runstate_long_polls")}

    try:
        eventually(lambda: not any(leftovers().values()), within_seconds=RELEASE_SECONDS, what="the release")
    except AssertionError:
        yield f"after the purge of all streams and the exit of their readers, a node still has {leftovers()}"


def _check_garbage(pid: int, reports: Path) -> Iterator[str]:
    """Check that a full collection, which a node never runs by itself, finds almost nothing."""
    garbage = collect_garbage(pid, reports)
    print(f"process {pid}: a full garbage collection freed {garbage.total():,} objects")
    if garbage.total() > GARBAGE_MAX:
        yield f"process {pid} leaked reference cycles: {dict(garbage.most_common(20))}"


def soak(cluster: LocalCluster, seconds: float, reports: Path) -> list[str]:
    """Send the traffic, print progress and totals, and return the problems found. `reports` is for garbage reports."""
    problems: list[str] = []
    pids = cluster.pids()
    options = {name: cluster.create_space(name) for name in SPACES}
    failing = cluster.create_space("failing")
    streaming = cluster.create_space("streaming")
    problems += send_failures(failing, 0)[1]
    for pid in pids:
        collect_garbage(pid, reports)  # what starting up and first uses leave does not grow
    with ProcessPoolExecutor(len(SPACES) + 2, mp_context=get_context("spawn")) as pool:
        failures = pool.submit(send_failures, failing, seconds)
        chats = pool.submit(send_streams, streaming, seconds)
        running = {name: pool.submit(send_traffic, options[name], seconds) for name in SPACES}
        while wait(running.values(), PROGRESS_SECONDS).not_done:
            responses = sum(number for _, number in _responses(cluster))
            memory = max(psutil.Process(pid).memory_info().rss for pid in cluster.pids())
            print(f"{responses:,} responses so far; the largest node uses {memory >> 20} MiB", flush=True)
    connections, unexpected = failures.result()
    print(f"space failing: {connections:,} connections that waited, failed or were abandoned")
    problems += unexpected
    streamed = chats.result()
    print(f"space streaming: {len(streamed.retained_until):,} streams with {streamed.characters:,} characters")
    found = [*streamed.problems, *_check_streams_are_released(cluster, streaming, streamed)]
    problems += [f"space streaming: {problem}" for problem in found]
    for name, future in running.items():
        totals = future.result()
        counts = ", ".join(f"{number:,} {workload}" for workload, number in sorted(totals.executed.items()))
        print(
            f"space {name}: {counts}, {totals.requests:,} requests; {totals.input_bytes >> 20:,} MiB of input; "
            f"${totals.spent} spent; slowest step {totals.slowest_seconds:.1f} s"
        )
        found = [*totals.problems, *_check_known_results(cluster, options[name], totals.first_questions)]
        problems += [f"space {name}: {problem}" for problem in found]
    successes: Counter[str] = Counter()
    for labels, number in _responses(cluster):
        if labels["status"] == "200":
            successes[labels["operation"]] += number
        if labels["status"] in ("429", "500"):
            problems.append(f"{labels['operation']} returned {labels['status']} {labels['code']} {number} times")
    problems += check_operations(successes, JOBS_PER_REQUEST * sum(one.result().requests for one in running.values()))
    problems += check_segments((node.url, node.metrics_page()) for node in cluster.nodes)
    if set(cluster.pids()) != set(pids):
        problems.append("a node restarted")
    else:  # last, because a full collection stalls the node
        problems += [problem for pid in pids for problem in _check_garbage(pid, reports)]
    return problems


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=20, help="duration of the traffic (default: %(default)s)")
    minutes = parser.parse_args().minutes
    if not minutes > 0:
        parser.error("--minutes must be greater than 0")
    with TemporaryDirectory() as reports, local_cluster(3, environ=probe_environ(Path(reports))) as cluster:
        problems = soak(cluster, minutes * 60, Path(reports))
    print("\n".join(f"FAILED: {problem}" for problem in problems) or "passed: no stall, no 429, no leak, exact totals")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
