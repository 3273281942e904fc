"""Start the program of an interface with the SDKs of a checkout, and measure its rounds."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from chaos.harness import node_sdk
from chaos.harness.builds import SOURCE_ROOTS
from chaos.harness.local_cluster import LocalCluster, local_cluster
from chaos.harness.scratch import scratch_directory
from ops.bench.features import programs
from ops.bench.framework.cpu import cpu_seconds
from ops.bench.jobs.processes import Program, start_command

_COUNTERS = {"entries": "runstate_raft_applied_index", "requests": "runstate_requests_total"}


@dataclass(frozen=True)
class Client:
    """A running program, and the node that only it uses."""

    program: Program
    cluster: LocalCluster

    def measure_round(self, metric: str = "") -> dict[str, float]:
        """Return the milliseconds of a round of the current case, or the count if `metric` names a counter."""
        self.program.ask("next")
        if counter := _COUNTERS.get(metric):
            before = self.cluster.metric(counter)
            self.program.ask("run")
            return {metric: self.cluster.metric(counter) - before}
        nodes = self.cluster.pids()
        client = cpu_seconds([self.program.pid])
        node = cpu_seconds(nodes)
        wall = self.program.ask("run").seconds
        node = cpu_seconds(nodes) - node
        client = cpu_seconds([self.program.pid]) - client
        return {"wall": 1000 * wall, "client": 1000 * client, "node": 1000 * node}


@contextmanager
def start_client(interface: str, checkout: Path) -> Iterator[Client]:
    """The node is always this checkout's."""
    with local_cluster(1) as cluster, scratch_directory(interface) as directory:
        environment = cluster.environment | {
            "PYTHONPATH": os.pathsep.join(str(checkout / root) for root in ("sdk", *SOURCE_ROOTS)),
            "RUNSTATE_RUN": "bench",
            "RUNSTATE_OPERATOR_KEY": cluster.operator_key,
            "RUNSTATE_PAYLOAD_STORE": str(directory / "payloads"),
            "BENCH_DIRECTORY": str(directory),
        }
        if interface == "typescript":
            (directory / "node_modules").mkdir()
            (directory / "node_modules" / node_sdk.NAME).symlink_to(checkout / "sdk/typescript")
            command = ["node", str(Path(programs.__file__).with_name("typescript.mjs").copy_into(directory))]
        else:
            command = [sys.executable, "-m", f"{programs.__name__}.{interface}"]
        with start_command(f"the program {interface} of {checkout}", command, environment) as program:
            program.read()
            yield Client(program, cluster)
