"""Compute the peak number of units that workers held at the same time."""

from collections.abc import Iterable
from dataclasses import dataclass

NEVER_NS = 2**63


@dataclass(frozen=True)
class Hold:
    """An interval during which a worker definitely held `units`. After it ends, `spent` of them remain in use."""

    took: int
    gave: int
    units: int
    spent: int = 0


def most(found: Iterable[Hold]) -> int:
    """Return the largest number of units that were held or spent at the same time."""
    steps = sorted(step for hold in found for step in ((hold.took, hold.units), (hold.gave, hold.spent - hold.units)))
    had = highest = 0
    for _, units in steps:
        had += units
        highest = max(highest, had)
    return highest
