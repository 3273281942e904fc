"""Measure systems in alternation, so that a change in the machine's speed affects them alike."""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ops.bench.framework.control import measure_control
from ops.bench.framework.figures import Figure, Peer

OURS = "runstate"

# Measures one system once, and returns its values by metric.
Turn = Callable[[], Mapping[str, float]]


@dataclass(frozen=True)
class Rounds:
    """The values of one alternation: by side, then by round, then by metric."""

    sides: Mapping[str, Sequence[Mapping[str, float]]]

    def figure(
        self,
        label: str,
        metric: str,
        unit: str,
        *,
        ours: str = OURS,
        peers: Sequence[str] = (),
        headline: bool = False,
    ) -> Figure:
        """Build a figure from one metric. All its values come from these rounds, so its ratios never mix rounds.

        Args:
            ours: The side that the figure reports.
            peers: The sides to compare it with.
        """
        compared = [Peer(name, self._values(name, metric)) for name in peers]
        return Figure(label, unit, self._values(ours, metric), compared, headline)

    def _values(self, side: str, metric: str) -> list[float]:
        return [float(f"{values[metric]:.5g}") for values in self.sides[side]]


@dataclass
class Bench:
    """A run of one part. A part is a function that takes this and returns its figures.

    Attributes:
        quick: Whether to use the smallest sizes that still exercise the part.
        versions: The part records the version of each other system here.
        features: The features that the part `features` measures, or none for all.
        interfaces: Likewise, its interfaces.
        against: Another checkout, with whose SDKs and command that part compares. The part `batch` runs its server too.
    """

    quick: bool = False
    control: Callable[[], float] = measure_control
    versions: dict[str, str] = field(default_factory=dict)
    control_ms: list[float] = field(default_factory=list)
    features: Sequence[str] = ()
    interfaces: Sequence[str] = ()
    against: Path | None = None

    def sample_control(self, samples: int = 1) -> None:
        """Measure the control. Nothing else may load the machine meanwhile."""
        self.control_ms += [round(self.control(), 3) for _ in range(samples)]

    def alternate(self, sides: Mapping[str, Turn], rounds: int = 5, *, is_brief: bool = False) -> Rounds:
        """Give each side one turn per round, and sample the control around every turn.

        Every other round runs in reverse order, so that no side always goes first. A quick run has one round.

        Args:
            is_brief: Whether the turns are about as short as the control, which then runs only before the first.
        """
        measured: dict[str, list[Mapping[str, float]]] = {name: [] for name in sides}
        self.sample_control()
        for number in range(1 if self.quick else rounds):
            for name in reversed(list(sides)) if number % 2 else sides:
                values = sides[name]()
                measured[name].append(values)
                self.sample_control(0 if is_brief else 1)
                shown = ", ".join(f"{metric} {value:.4g}" for metric, value in values.items())
                print(f"  round {number + 1}, {name}: {shown} (control {self.control_ms[-1]} ms)", file=sys.stderr)
        return Rounds(measured)
