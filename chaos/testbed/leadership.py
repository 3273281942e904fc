"""Sample each node's Raft role for the report's timeline. No check uses these samples."""

import threading
import time
from types import TracebackType
from typing import NamedTuple

from chaos.harness.cluster import Cluster, Node

POLL_SECONDS = 0.3


class RoleSample(NamedTuple):
    """A node's role at one time: `leads`, `follows`, `alone` (no leader, or not ready) or `silent` (no response)."""

    at_ns: int
    state: str


class LeadershipMonitor:
    """A context manager that polls the nodes and collects `samples` by node ID.

    Each node has its own thread, so that a paused node does not delay the others.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.samples: dict[str, list[RoleSample]] = {node.id: [] for node in cluster.all_nodes}
        self._stopped = threading.Event()
        self._threads = [threading.Thread(target=self._poll, args=(node,), daemon=True) for node in cluster.all_nodes]

    def __enter__(self) -> LeadershipMonitor:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def _poll(self, node: Node) -> None:
        while not self._stopped.wait(POLL_SECONDS):
            at_ns, readiness = time.monotonic_ns(), node.readiness()
            state = "leads" if readiness.get("leader") == node.id else "follows" if readiness.get("ready") else "alone"
            self.samples[node.id].append(RoleSample(at_ns, state if readiness else "silent"))
