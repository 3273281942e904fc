"""Measure a task queue whose workers repeatedly submit, admit and complete a task.

    python -m ops.bench.queues [--workers 16,64] [--seconds 1]

All workers share one queue in one run. The results are tasks per second, the latency of a round and of each step, and
the CPU time per task on the leader and on each follower.
"""

import argparse
import asyncio
import statistics
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import count

import psutil
import uvloop

from ops.bench.cluster import BenchCluster, Node, local_cluster
from ops.bench.connection import Connection
from ops.bench.measure import Row, measure
from ops.bench.turns import Opened, Side
from ops.bench.works import Operation, Place, expect, json_bytes
from runstate_api.cli.core.table import table

NODES = 3
WORKERS = (16, 64)
INPUT = {"text": "x" * 100}
RESULT = {"ok": True}
MOST_SECONDS = 900.0  # a longer run is considered hung
_LEASE_S = 60

_workers = count()


@dataclass(frozen=True)
class Queue:
    """A queue and the run that uses it."""

    place: Place
    mailbox_id: str

    def task(self, key: str) -> dict[str, object]:
        """Build the request body that submits a task with this key."""
        return {"scopeId": self.place.scope_id, "mailboxId": self.mailbox_id, "taskKey": key, "input": INPUT}


class Steps:
    """The latencies of the submit, admit and complete steps of finished rounds, in seconds."""

    def __init__(self) -> None:
        self.took: list[tuple[float, float, float]] = []

    def p50_ms(self) -> tuple[float, float, float]:
        submit, admit, complete = (1000 * statistics.median(step) for step in zip(*self.took, strict=True))
        return submit, admit, complete


def task_round(connection: Connection, queue: Queue, steps: Steps) -> Operation:
    """Submit a task, then admit and complete the next one, which any worker may have submitted: three writes.

    Raises UnexpectedAnswer on an error or an empty queue, which cannot occur because each worker submits first.
    """
    me = f"w{next(_workers)}"
    numbers = count()
    space = queue.place.space_path
    admit = json_bytes(
        scopeId=queue.place.scope_id, mailboxId=queue.mailbox_id, holder=me, holderSession=me, leaseSeconds=_LEASE_S
    )

    async def operation() -> None:
        clock = time.perf_counter
        key = f"{me}-{next(numbers)}"
        began = clock()
        expect(await connection.request("POST", f"{space}/tasks", json_bytes(**queue.task(key)), f"{key}-s"), 201)
        submitted = clock()
        got = expect(await connection.request("POST", f"{space}/tasks/admit", admit, f"{key}-a"), 200)
        admitted = clock()
        path = f"{space}/messages/{got['messageId']}/complete"
        done = json_bytes(token=got["token"], result={"payload": RESULT})
        expect(await connection.request("POST", path, done, f"{key}-c"), 200)
        steps.took.append((submitted - began, admitted - submitted, clock() - admitted))

    return operation


async def open_queue(cluster: BenchCluster) -> Queue:
    """Create a queue and a new run."""
    node = cluster.nodes[0]
    connection = await Connection.connect(node.host, node.port, cluster.api_key)
    space = cluster.space_path
    run = expect(await connection.request("PUT", f"{space}/runs/queues", b"{}"), 201)
    mailbox = expect(await connection.request("PUT", f"{space}/mailboxes/by-name/queues", b"{}"), 201)
    connection.close()
    return Queue(Place(space, run["id"]), mailbox["id"])


def queue_side(name: str, cluster: BenchCluster, queue: Queue) -> Side:
    """Build the runstate side of a comparison, with all workers connected to the leader."""
    leader = cluster.leader()

    async def open_(_: int) -> Opened:
        connection = await Connection.connect(leader.host, leader.port, cluster.api_key)
        return task_round(connection, queue, Steps()), connection.close

    return Side(name, open_, cluster.pids)


async def queue_row(
    cluster: BenchCluster, queue: Queue, where: str, workers: int, seconds: float, steps: Steps | None = None
) -> Row:
    """Measure one number of workers. `where` is "leader" or "all nodes"."""
    steps = Steps() if steps is None else steps
    nodes: Sequence[Node] = cluster.nodes
    if where == "leader":
        nodes = [await asyncio.to_thread(cluster.leader)]
    connections = [
        await Connection.connect(nodes[number % len(nodes)].host, nodes[number % len(nodes)].port, cluster.api_key)
        for number in range(workers)
    ]
    try:
        operations = [task_round(connection, queue, steps) for connection in connections]
        return await measure("submit + admit + complete", where, operations, cluster.pids(), seconds)
    finally:
        for connection in connections:
            connection.close()


# ---------------------------------------------------------------------- cost per task


@dataclass(frozen=True)
class QueueRow:
    """A result row, the median latency of each step, and the CPU time per task on each node."""

    row: Row
    submit_ms: float
    admit_ms: float
    complete_ms: float
    leader_us: float
    follower_us: float


async def costed_row(cluster: BenchCluster, queue: Queue, where: str, workers: int, seconds: float) -> QueueRow:
    """Measure a row with CPU times. Raises RuntimeError if the leader changes."""
    steps = Steps()
    leader = await asyncio.to_thread(cluster.leader_pid)
    before = {pid: _cpu_seconds(pid) for pid in cluster.pids()}
    row = await queue_row(cluster, queue, where, workers, seconds, steps)
    spent = {pid: 1e6 * (_cpu_seconds(pid) - was) / len(steps.took) for pid, was in before.items()}
    if await asyncio.to_thread(cluster.leader_pid) != leader:
        raise RuntimeError("another node leads than before: the figures would mean nothing")
    at_leader = spent.pop(leader)
    return QueueRow(row, *steps.p50_ms(), at_leader, statistics.mean(spent.values()))


def _cpu_seconds(pid: int) -> float:
    times = psutil.Process(pid).cpu_times()
    return times.user + times.system


# ---------------------------------------------------------------------- command line


def run(workers: Sequence[int] = WORKERS, seconds: float = 1.0) -> list[QueueRow]:
    """Run the benchmark on a new cluster."""
    with local_cluster(NODES) as cluster, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(_rows(cluster, workers, seconds))


async def _rows(cluster: BenchCluster, workers: Sequence[int], seconds: float) -> list[QueueRow]:
    async with asyncio.timeout(MOST_SECONDS):
        queue = await open_queue(cluster)
        rows = []
        for where in ("leader", "all nodes"):
            for number in workers:
                rows.append(await costed_row(cluster, queue, where, number, seconds))
                print("  ".join(_cells(rows[-1])), file=sys.stderr)
        return rows


def _cells(found: QueueRow) -> tuple[str, ...]:
    row = found.row
    figures = (row.p50_ms, row.p99_ms, found.submit_ms, found.admit_ms, found.complete_ms)
    return (
        row.where,
        str(row.in_flight),
        f"{row.per_second:,.0f}",
        *(f"{figure:.2f}" for figure in figures),
        f"{found.leader_us:.0f}",
        f"{found.follower_us:.0f}",
        f"{row.client_cpu:.2f}",
    )


def report(rows: Sequence[QueueRow]) -> str:
    """Format the results as text."""
    first = ("TASKS AT", "WORKERS", "TASKS/S", "P50 MS", "P99 MS")
    heads = (*first, "SUBMIT MS", "ADMIT MS", "COMPLETE MS", "LEADER US", "FOLLOWER US", "CLIENT CPU")
    return table(heads, [_cells(row) for row in rows])


def workers_of(text: str) -> list[int]:
    """Parse a comma-separated list of worker counts."""
    return [int(number) for number in text.split(",")]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="ops.bench.queues", description="Measure task queue throughput and latency.")
    parser.add_argument("--workers", type=workers_of, default=list(WORKERS), help="comma-separated worker counts")
    parser.add_argument("--seconds", type=float, default=1.0, help="duration of each of a row's three windows")
    given = parser.parse_args(arguments)
    print(report(run(given.workers, given.seconds)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
