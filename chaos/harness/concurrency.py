"""Compute the peak number of units that workers held at the same time."""

from collections.abc import Iterable
from dataclasses import dataclass

NEVER_NS = 2**63


@dataclass(frozen=True)
class Hold:
    """An interval during which a worker definitely held `units`. After it ends, `spent` of them remain in use."""

    acquired_ns: int
    released_ns: int
    units: int
    spent: int = 0


def peak_units(found: Iterable[Hold]) -> int:
    """Return the largest number of units that were held or spent at the same time."""
    steps = sorted(
        step for hold in found for step in ((hold.acquired_ns, hold.units), (hold.released_ns, hold.spent - hold.units))
    )
    had = highest = 0
    for _, units in steps:
        had += units
        highest = max(highest, had)
    return highest
