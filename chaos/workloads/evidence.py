"""The input of the workload checkers: worker histories and the cluster's final state."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from chaos.history import History, Observation


@dataclass(frozen=True)
class Evidence:
    """The data collected in one chaos run.

    Attributes:
        history: The observations of all workers.
        events: All events of the workers' space.
        budgets: The final state of each budget, by name.
        healed_ns: The monotonic time at which the last fault was healed.
        with_node: Whether the run had a Node worker.
        audit: The audit records of the workers' space.
    """

    history: History
    events: Sequence[Mapping[str, Any]] = ()
    budgets: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    healed_ns: int = 2**63
    with_node: bool = False
    audit: Sequence[Mapping[str, Any]] = ()

    def of(self, kind: str) -> list[Observation]:
        return self.history.of(kind)
