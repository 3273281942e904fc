"""Figures, and the file in which a part publishes them."""

import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from ops.bench.framework import control
from ops.bench.framework.machine import About

MACHINE_VARIATION = 1.25  # the factor by which ratios have moved between runs on different machines


class Peer(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a figure is compared with. `values` has one value for each round."""

    name: str
    values: Sequence[float]


class Figure(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    """One measurement, with its value in each round.

    Attributes:
        unit: A rate, which ends with `/s`, is better when higher. So is a capacity. Everything else is a cost.
        peers: Other systems, measured in the same rounds.
        headline: Whether the figure stands for its part in the chart and the README, if they show that part.
        step: The level of load, if the part measures the same labels at several. Such figures have their own table.
        is_capacity: Whether the figure is the highest load that a system carries.
    """

    label: str
    unit: str
    values: Sequence[float]
    peers: Sequence[Peer] = ()
    headline: bool = False
    step: str = ""
    is_capacity: bool = False

    @property
    def value(self) -> float:
        return statistics.median(self.values)

    @property
    def higher_is_better(self) -> bool:
        return self.is_capacity or self.unit.endswith("/s")

    def ratios(self, peer: Peer) -> list[float]:
        """Return runstate's value divided by the peer's, for each round."""
        return [ours / theirs for ours, theirs in zip(self.values, peer.values, strict=True)]

    def ratio(self, peer: Peer) -> float:
        return statistics.median(self.ratios(peer))

    def speedup(self, peer: Peer) -> float:
        """Return the ratio in the direction in which more than 1 is better for runstate."""
        return self.ratio(peer) if self.higher_is_better else 1 / self.ratio(peer)

    def verdict(self, peer: Peer) -> str:
        """Return "tie" unless the difference exceeds the variation between machines, and every round agrees."""
        ratios, speedup = self.ratios(peer), self.speedup(peer)
        if min(ratios) <= 1 <= max(ratios) or 1 / MACHINE_VARIATION <= speedup <= MACHINE_VARIATION:
            return "tie"
        return "better" if speedup > 1 else "worse"


class RejectedRun(Exception):
    """A run's figures must not be published."""


class Result(msgspec.Struct, frozen=True, rename="camel"):
    """One run of one part.

    Attributes:
        versions: The versions of the other systems, by name.
        control_ms: The samples of the control, in the order in which they were taken.
    """

    part: str
    about: About
    quick: bool
    versions: Mapping[str, str]
    control_ms: Sequence[float]
    figures: Sequence[Figure]

    @property
    def drift(self) -> float:
        return control.drift(self.control_ms)

    @classmethod
    def read(cls, directory: Path, part: str) -> Result | None:
        """Return the part's published result, or None if it has none."""
        file = directory / f"{part}.json"
        return msgspec.json.decode(file.read_bytes(), type=cls) if file.exists() else None

    def require_steady(self) -> None:
        """Raise RejectedRun if the machine changed its speed during the run."""
        if self.drift > control.MAX_DRIFT:
            raise RejectedRun(
                f"the control drifted by a factor of {self.drift:.2f}, and {control.MAX_DRIFT} is the limit. "
                "Run the part again on an idle machine."
            )

    def publish(self, directory: Path) -> None:
        """Replace the part's published result. Raises RejectedRun, and then leaves the previous result in place."""
        if self.quick:
            raise RejectedRun("a quick run is too short to publish.")
        self.require_steady()
        directory.mkdir(exist_ok=True)
        (directory / f"{self.part}.json").write_bytes(msgspec.json.format(msgspec.json.encode(self), indent=1) + b"\n")
