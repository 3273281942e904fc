"""The fault registry and the targets of a fault. The modules of this package register their faults here."""

import random
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from chaos.harness.cluster import Node
from chaos.testbed.proxied_cluster import ProxiedCluster
from chaos.workloads.processes import WorkerProcesses


@dataclass(frozen=True)
class FaultContext:
    """The cluster and workers that a fault can target, and the fault's random generator."""

    cluster: ProxiedCluster
    workers: WorkerProcesses
    rng: random.Random

    @property
    def leader(self) -> Node:
        return self.cluster.leader()

    @property
    def follower(self) -> Node:
        return self.rng.choice(self.cluster.followers())


Fault = Callable[[FaultContext], AbstractContextManager[None]]
FAULTS: dict[str, Fault] = {}


def fault_name(act: Callable[[FaultContext], Iterator[None]]) -> str:
    """Return a fault's function name, with spaces for underscores."""
    return act.__name__.replace("_", " ")


def fault(act: Callable[[FaultContext], Iterator[None]]) -> Fault:
    """Register a fault under its `fault_name`."""
    made = contextmanager(act)
    FAULTS[fault_name(act)] = made
    return made
