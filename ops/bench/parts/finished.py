"""Measure what finished jobs cost a node in memory, disk and restart time."""

import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing import get_context
from pathlib import Path

import psutil

from chaos.harness.cluster import Cluster
from chaos.harness.scratch import scratch_directory
from ops.bench.framework.figures import Figure
from ops.bench.framework.load import UnexpectedResponse
from ops.bench.framework.offline_node import snapshot_bytes
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.parts.finished_data import API_KEY, Written, write_finished_tasks
from ops.bench.workloads import PAYLOAD

_TIMEOUT_SECONDS = 600.0


def measure(bench: Bench) -> list[Figure]:
    tasks = 5_000 if bench.quick else 1_000_000
    with (
        scratch_directory("finished") as directory,
        _stopped_node(directory / "full", tasks) as full,
        _stopped_node(directory / "empty", 1) as empty,  # shows what a node uses regardless of its jobs
    ):

        def turn() -> dict[str, float]:
            fixed, total = empty.restart(), full.restart()
            per_task = {
                metric: (total[metric] - fixed[metric]) / (tasks - 1) for metric in ("heap", "resident", "disk")
            }
            return {"seconds": total["seconds"], **per_task}

        rounds = bench.alternate({OURS: turn}, rounds=3)
    return [
        rounds.figure("Memory per finished job", "heap", "B"),
        rounds.figure("Memory per finished job, with mapped files", "resident", "B"),
        rounds.figure("Disk per finished job", "disk", "B"),
        rounds.figure(f"Restart with {tasks:,} finished jobs", "seconds", "s"),
    ]


@dataclass(frozen=True)
class _StoppedNode:
    """A one-node cluster that holds finished tasks."""

    cluster: Cluster
    written: Written

    def restart(self) -> dict[str, float]:
        """Start the node and read from it. Return the seconds that this took, and the bytes that the node then uses."""
        (node,), began = self.cluster.nodes, time.perf_counter()
        node.start()
        try:
            self.cluster.wait_ready(within_seconds=_TIMEOUT_SECONDS)
            # The reads would also pay for any loading or indexing that the node had put off.
            tasks = [node.call("GET", path, key=API_KEY).body for path in self.written.task_paths]
            tasks += node.call("GET", self.written.list_path, key=API_KEY).body["tasks"][:1]
            seconds, memory = time.perf_counter() - began, psutil.Process(node.program.pid).memory_info()
        finally:
            node.program.kill()
        if [task.get("outcome") for task in tasks] != [PAYLOAD] * 3:
            raise UnexpectedResponse(f"the node did not return the stored results: {tasks}")
        disk = snapshot_bytes(node.data)
        return {"seconds": seconds, "heap": memory.rss - memory.shared, "resident": memory.rss, "disk": disk}


@contextmanager
def _stopped_node(directory: Path, tasks: int) -> Iterator[_StoppedNode]:
    with Cluster(directory, count=1) as cluster:
        (node,) = cluster.nodes
        node.by_fork = False  # a restart includes the interpreter's start
        with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
            written = pool.submit(write_finished_tasks, node.data, node.id, tasks).result()
        yield _StoppedNode(cluster, written)
