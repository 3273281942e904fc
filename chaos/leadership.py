"""Who led when, as the nodes told it: for the picture of a run, not for its judgement."""

import threading
import time
from types import TracebackType
from typing import NamedTuple

from chaos.harness.cluster import Cluster, Node

LOOKS_SECONDS = 0.3


class Seen(NamedTuple):
    """state: leads, follows, alone (no leader, or not ready) or silent."""

    at_ns: int
    state: str


class Leadership:
    """A thread a node, so that a paused one delays no other. A context manager; seen: by node."""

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
            at_ns, said = time.monotonic_ns(), node.readiness()
            state = "leads" if said.get("leader") == node.id else "follows" if said.get("ready") else "alone"
            self.seen[node.id].append(Seen(at_ns, state if said else "silent"))
