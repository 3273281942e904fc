"""What there is to break, and the table of what is done to it: `faults` and `disk_faults` enter their faults here."""

import random
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from chaos.crew import Crew
from chaos.harness.cluster import Node
from chaos.nodes import BreakableCluster


@dataclass(frozen=True)
class Field:
    """What there is to break."""

    cluster: BreakableCluster
    crew: Crew
    dice: random.Random

    @property
    def leader(self) -> Node:
        return self.cluster.leader()

    @property
    def follower(self) -> Node:
        return self.dice.choice(self.cluster.followers())


Fault = Callable[[Field], AbstractContextManager[None]]
FAULTS: dict[str, Fault] = {}


def fault(act: Callable[[Field], Iterator[None]]) -> Fault:
    """Enter it under its name, in words."""
    made = contextmanager(act)
    FAULTS[act.__name__.replace("_", " ")] = made
    return made
