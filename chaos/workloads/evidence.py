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
        budgets: The final state of each budget, by name. That of a split budget lists its keys as `byKey`.
        healed_ns: The monotonic time at which the last fault was healed.
        with_node: Whether the run had a Node worker.
        audit: The audit records of the workers' space.
        pools: The final state of each pool, by name.
    """

    history: History
    events: Sequence[Mapping[str, Any]] = ()
    budgets: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    healed_ns: int = 2**63
    with_node: bool = False
    audit: Sequence[Mapping[str, Any]] = ()
    pools: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    def of(self, kind: str) -> list[Observation]:
        return self.history.of(kind)

    def survivors(self) -> set[str]:
        """Return the names of the workers that were not killed."""
        return {fact.worker for fact in self.history.facts if fact.at_ns >= self.healed_ns}
