"""Compute the peak number of units that workers held at the same time."""

from collections.abc import Iterable
from dataclasses import dataclass

NEVER_NS = 2**63


@dataclass(frozen=True)
class Hold:
    """A stretch in which a worker surely held units; from its end on it has as many as it spent of them."""

    took: int
    gave: int
    units: int
    spent: int = 0


def most(found: Iterable[Hold]) -> int:
    """The largest number of units that were held or spent at once."""
    steps = sorted(step for hold in found for step in ((hold.took, hold.units), (hold.gave, hold.spent - hold.units)))
    had = highest = 0
    for _, units in steps:
        had += units
        highest = max(highest, had)
    return highest
