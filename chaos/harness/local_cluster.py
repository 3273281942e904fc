"""Start a cluster with `runstate up`, with durable storage on a real disk, for the soak test and the benchmarks."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import psutil
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from chaos.harness.builds import cli_module, tree_environ
from chaos.harness.http import read_readiness, read_text
from chaos.harness.ports import HOST, PortBlock
from chaos.harness.scratch import scratch_directory
from runstate_api.cli.client.env_file import API_KEY, SPACE_ID, read_environment_file
from runstate_api.cli.client.http import new_key, operator_call
from runstate_api.cli.client.settings import Connection
from runstate_cluster.config.node_config import NodeConfig

T = TypeVar("T")

_READY_SECONDS = 60.0
_POLL_SECONDS = 0.02


@dataclass(frozen=True)
class Node:
    host: str
    port: int

    @property
    def url(self) -> str:
        return f"http://{self.host}:{self.port}"

    def readiness(self) -> dict[str, Any]:
        return read_readiness(self.url, within_seconds=2)

    def metrics_page(self) -> str:
        return read_text(f"{self.url}/metrics", within_seconds=30)

    def samples(self, name: str) -> list[Sample]:
        """Return the node's Prometheus samples with this name."""
        families = text_string_to_metric_families(self.metrics_page())
        return [sample for family in families for sample in family.samples if sample.name == name]


class LocalCluster:
    """A running `runstate up`, with its nodes, an API key, the operator key and a space.

    Attributes:
        environment: The variables that configure an SDK for this cluster.
    """

    def __init__(self, process: "subprocess.Popen[bytes]", data: Path, nodes: Sequence[Node]) -> None:
        self._process = process
        self.data = data
        self.nodes = nodes
        self._wait(lambda: (data / "env").exists() and self._all_ready(), "the cluster to start")
        self.environment = read_environment_file(data / "env")
        self.api_key = self.environment[API_KEY]
        self.operator_key = (data / "operator.key").read_text().strip()
        self.space_path = f"/v1/spaces/{self.environment[SPACE_ID]}"

    def pids(self) -> list[int]:
        """Return the process IDs of the nodes."""
        return [child.pid for child in psutil.Process(self._process.pid).children()]

    def leader(self) -> Node:
        """Wait for a leader and return it."""
        return self._wait(lambda: [node for node in self.nodes if _is_leader(node)], "a leader")[0]

    def leader_pid(self) -> int:
        """Wait for a leader and return its process ID."""
        pid = int(self.leader().readiness()["leaderPid"])
        assert pid in self.pids()
        return pid

    def kill_leader(self) -> float:
        """Send SIGKILL to the leader and return the `time.perf_counter` value at that moment."""
        os.kill(self.leader_pid(), signal.SIGKILL)
        return time.perf_counter()

    def wait_all_ready(self) -> None:
        self._wait(self._all_ready, "all nodes to be ready")

    def metric(self, name: str, nodes: Sequence[Node] | None = None, **labels: str) -> float:
        """Return the sum of a Prometheus sample over the nodes, by default over all."""
        samples = (sample for node in nodes or self.nodes for sample in node.samples(name))
        return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())

    def term(self) -> int:
        """Return the highest Raft term. Unlike a readiness probe, this waits for an overloaded node."""
        return max(int(self.metric("runstate_raft_term", [node])) for node in self.nodes)

    def create_space(self, name: str) -> dict[str, Any]:
        """Create a space with a key, and return the options of its client."""
        operator = Connection(tuple(node.url for node in self.nodes), self.operator_key)
        space_id = operator_call(operator, "POST", "/admin/v1/spaces", {"name": name})["id"]
        key = new_key(operator, f"/admin/v1/spaces/{space_id}/keys", {"name": name})["key"]
        return {"api_key": key, "space_id": space_id, "endpoints": operator.endpoints}

    def _all_ready(self) -> bool:
        states = [node.readiness() for node in self.nodes]
        return all(state.get("ready") for state in states) and len({state["leader"] for state in states}) == 1

    def _wait(self, condition: Callable[[], T], what: str) -> T:
        deadline = time.monotonic() + _READY_SECONDS
        while not (found := condition()):
            if self._process.poll() is not None or time.monotonic() > deadline:
                log = (self.data.parent / "up.log").read_text()[-4000:]
                raise RuntimeError(f"gave up waiting for {what}. `runstate up` printed:\n{log}")
            time.sleep(_POLL_SECONDS)
        return found


def _is_leader(node: Node) -> bool:
    state = node.readiness()
    return bool(state) and state.get("node") == state.get("leader")


def deployed_election_timeout_ms() -> tuple[int, int]:
    """Return a node's default election timeouts. `runstate up` sets shorter ones."""
    defaults = {field.name: field.default for field in msgspec.structs.fields(NodeConfig)}
    shortest, longest = defaults["election_timeout_ms"]
    return shortest, longest


@contextmanager
def local_cluster(
    nodes: int, options: Mapping[str, str] | None = None, environ: Mapping[str, str] | None = None
) -> Iterator[LocalCluster]:
    """Start a cluster in a new directory, and remove both on exit.

    Args:
        options: Node options that override those of `runstate up`.
        environ: Additional environment variables.
    """
    overrides = {f"RUNSTATE_NODE_{name.upper()}": value for name, value in (options or {}).items()}
    with PortBlock() as block, scratch_directory("cluster") as directory:
        assert 2 * nodes <= len(block.ports)
        data, port = directory / "data", block.ports[0]
        command = [sys.executable, "-P", "-m", cli_module(), "up", f"--data={data}", f"--port={port}"]
        with (directory / "up.log").open("wb") as log:
            process = subprocess.Popen(
                [*command, f"--nodes={nodes}"],
                stdout=log,
                stderr=log,
                cwd=directory,
                env=tree_environ() | overrides | dict(environ or {}),
            )
        try:
            yield LocalCluster(process, data, [Node(HOST, port + number) for number in range(nodes)])
        finally:
            process.terminate()
            try:
                process.wait(30)
            except subprocess.TimeoutExpired:
                process.kill()  # the nodes exit with their supervisor
                process.wait()
