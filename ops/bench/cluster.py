"""Start the cluster to benchmark with `runstate up`, with durable storage on a real disk."""

import http.client
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil

from runstate_api.cli.client.env_file import API_KEY, ENDPOINTS, SPACE_ID, read_environment_file
from runstate_api.cli.local.directory import free_block

READY_SECONDS = 60.0
_LOOK_AGAIN_SECONDS = 0.02
# Benchmark data is stored on the same disk as the checkout.
BUILD = Path(__file__).resolve().parents[2] / "build"
BUILD.mkdir(exist_ok=True)


@dataclass(frozen=True)
class Node:
    url: str
    host: str
    port: int


class BenchCluster:
    """A running `runstate up`, with its nodes, an API key, the operator key and a space."""

    def __init__(self, process: "subprocess.Popen[bytes]", data: Path, port: int, nodes: int) -> None:
        self._process = process
        self.data = data
        urls = [f"http://127.0.0.1:{port + number}" for number in range(nodes)]
        self.nodes = [Node(url, str(urlsplit(url).hostname), int(urlsplit(url).port or 0)) for url in urls]
        self._wait(lambda: (data / "env").exists() and self.all_ready(), "the cluster is ready")
        environment = read_environment_file(data / "env")
        assert environment[ENDPOINTS].split(",") == urls
        self.api_key = environment[API_KEY]
        self.operator_key = (data / "operator.key").read_text().strip()
        self.space_path = f"/v1/spaces/{environment[SPACE_ID]}"
        self.environment = dict(environment)  # configures an SDK process

    def pids(self) -> list[int]:
        """The process IDs of the nodes."""
        return [child.pid for child in psutil.Process(self._process.pid).children()]

    def leader(self) -> Node:
        """Wait for a leader and return it."""
        found: list[Node] = self._wait(lambda: [node for node in self.nodes if self._leads(node)], "a node leads")
        return found[0]

    def leader_pid(self) -> int:
        """Wait for a leader and return its process ID."""
        pid = int(self._ready(self.leader())["leaderPid"])
        assert pid in self.pids()
        return pid

    def kill_leader(self) -> float:
        """Send SIGKILL to the leader and return the `time.perf_counter` value at that moment."""
        os.kill(self.leader_pid(), signal.SIGKILL)
        return time.perf_counter()

    def wait_all_ready(self) -> None:
        self._wait(self.all_ready, "all nodes are ready")

    def all_ready(self) -> bool:
        said = [self._ready(node) for node in self.nodes]
        return all(state.get("ready") for state in said) and len({state.get("leader") for state in said}) == 1

    def _leads(self, node: Node) -> bool:
        state = self._ready(node)
        return bool(state) and state.get("node") == state.get("leader")

    def _ready(self, node: Node) -> dict[str, Any]:
        connection = http.client.HTTPConnection(node.host, node.port, timeout=2)
        try:
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            return {**json.loads(response.read()), "ready": response.status == 200}
        except (OSError, http.client.HTTPException):
            return {}
        finally:
            connection.close()

    def _wait(self, condition: Any, what: str) -> Any:
        deadline = time.monotonic() + READY_SECONDS
        while not (answer := condition()):
            if self._process.poll() is not None:
                raise RuntimeError(f"`runstate up` ended with {self._process.returncode}:\n{self._log()}")
            if time.monotonic() > deadline:
                raise RuntimeError(f"not within {READY_SECONDS:g} s: {what}\n{self._log()}")
            time.sleep(_LOOK_AGAIN_SECONDS)
        return answer

    def _log(self) -> str:
        return (self.data.parent / "up.log").read_text()[-4000:]


@contextmanager
def local_cluster(nodes: int) -> Iterator[BenchCluster]:
    """Start a cluster in a new directory below `build/`, and remove both at the end."""
    port = free_block(7_100, nodes)
    assert port is not None
    with tempfile.TemporaryDirectory(prefix="bench-", dir=BUILD) as folder:
        data = Path(folder) / "data"
        command = [sys.executable, "-P", "-m", "runstate_api.cli", "up", "--data", str(data), "--port", str(port)]
        with (Path(folder) / "up.log").open("wb") as log:
            process = subprocess.Popen([*command, "--nodes", str(nodes)], stdout=log, stderr=log, cwd=folder)
        try:
            yield BenchCluster(process, data, port, nodes)
        finally:
            process.terminate()
            try:
                process.wait(30)
            except subprocess.TimeoutExpired:
                # The nodes exit with their supervisor.
                process.kill()
                process.wait()
