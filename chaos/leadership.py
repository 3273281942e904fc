"""Sample each node's Raft role for the report's timeline. No check uses these samples."""

import threading
import time
from types import TracebackType
from typing import NamedTuple

from chaos.harness.cluster import Cluster, Node

LOOKS_SECONDS = 0.3


class Seen(NamedTuple):
    """A node's role at one time: `leads`, `follows`, `alone` (no leader, or not ready) or `silent` (no response)."""

    at_ns: int
    state: str


class Leadership:
    """A context manager that polls the nodes and collects `samples` by node ID.

    Each node has its own thread, so that a paused node does not delay the others.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.seen: dict[str, list[Seen]] = {node.id: [] for node in cluster.nodes}
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._look, args=(node,), daemon=True) for node in cluster.nodes]

    def __enter__(self) -> "Leadership":
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join()

    def _look(self, node: Node) -> None:
        while not self._over.wait(LOOKS_SECONDS):
            at_ns, readiness = time.monotonic_ns(), node.readiness()
            state = "leads" if readiness.get("leader") == node.id else "follows" if readiness.get("ready") else "alone"
            self.seen[node.id].append(Seen(at_ns, state if readiness else "silent"))
