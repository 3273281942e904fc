"""Measure what finished tasks cost a node in memory, disk and restart time, and compare it with the baseline build."""

import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from multiprocessing import get_context
from pathlib import Path

import psutil

from chaos.harness.builds import ROOT, baseline_commit, cli_module, unpack_baseline
from chaos.harness.cluster import Cluster
from chaos.harness.scratch import scratch_directory
from ops.bench.framework.figures import Figure
from ops.bench.framework.load import UnexpectedResponse
from ops.bench.framework.rounds import OURS, Bench
from ops.bench.parts.finished_data import API_KEY, Written, write_finished_tasks
from ops.bench.workloads import PAYLOAD
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL

_TIMEOUT_SECONDS = 600.0


def measure(bench: Bench) -> list[Figure]:
    tasks, baseline = 5_000 if bench.quick else 1_000_000, f"runstate at `{baseline_commit()[:7]}`"
    with scratch_directory("finished") as directory, ExitStack() as stack:
        tree = unpack_baseline(directory / "baseline")
        # A node with one task shows what a node uses regardless of its tasks.
        full = stack.enter_context(_both_builds(directory / "full", tree, tasks))
        empty = stack.enter_context(_both_builds(directory / "empty", tree, 1))

        def turn(build: int) -> dict[str, float]:
            fixed, total = empty[build].restart(), full[build].restart()
            per_task = {
                metric: (total[metric] - fixed[metric]) / (tasks - 1) for metric in ("heap", "resident", "disk")
            }
            return {"seconds": total["seconds"], **per_task}

        rounds = bench.alternate({OURS: lambda: turn(0), baseline: lambda: turn(1)}, rounds=3)
    peers = {baseline: None}
    return [
        rounds.figure("Memory per finished task", "heap", "B", peers=peers, target=350, headline=True),
        rounds.figure("Memory per finished task, with mapped files", "resident", "B", peers=peers),
        rounds.figure("Disk per finished task", "disk", "B", peers=peers),
        rounds.figure(f"Restart with {tasks:,} finished tasks", "seconds", "s", peers={baseline: 0.25}, headline=True),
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
        disk = sum(512 * file.stat().st_blocks for file in node.data.glob("image/*/*"))
        return {"seconds": seconds, "heap": memory.rss - memory.shared, "resident": memory.rss, "disk": disk}


@contextmanager
def _both_builds(directory: Path, baseline: Path, tasks: int) -> Iterator[list[_StoppedNode]]:
    """Yield a node of this build and one of the baseline, with the same tasks at each build's feature level."""
    with (
        _one_node(directory / "current", ROOT) as current,
        _one_node(directory / "baseline", baseline) as earlier,
    ):
        with ProcessPoolExecutor(2, mp_context=get_context("spawn")) as pool:
            writing = {
                cluster: pool.submit(write_finished_tasks, cluster.nodes[0].data, cluster.nodes[0].id, tasks, level)
                for cluster, level in ((current, FEATURE_LEVEL), (earlier, 1))
            }
        yield [_StoppedNode(cluster, written.result()) for cluster, written in writing.items()]


def _one_node(directory: Path, tree: Path) -> Cluster:
    cluster = Cluster(directory, count=1)
    (node,) = cluster.nodes
    node.tree, node.command, node.by_fork = tree, ("-P", "-m", cli_module(tree)), False
    return cluster
