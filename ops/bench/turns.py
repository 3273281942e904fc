"""Measure several systems alternately, so that changes in machine load affect them equally.

Only ratios within one run are meaningful. Each round yields a ratio, and the median is reported.
"""

import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from ops.bench.measure import Row, measure
from ops.bench.works import Operation

ROUNDS = 3
OURS = "ours"

Opened = tuple[Operation, Callable[[], object]]  # an operation on a connection, and its close function


@dataclass(frozen=True)
class Side:
    """One system under one load.

    Attributes:
        open: Opens the connection with the given number.
        pids: Returns the system's process IDs.
    """

    name: str
    open: Callable[[int], Awaitable[Opened]]
    pids: Callable[[], Sequence[int]]


async def in_turns(sides: Sequence[Side], in_flight: int, seconds: float, rounds: int = ROUNDS) -> dict[str, list[Row]]:
    """Measure one window of each side per round. Return the rows by name, in the order of `sides`."""
    rows: dict[str, list[Row]] = {side.name: [] for side in sides}
    for _ in range(rounds):
        for side in sides:
            rows[side.name].append(await one_turn(side, in_flight, seconds))
    for name, found in rows.items():
        told = ", ".join(f"{row.per_second:,.0f}/s {row.p50_ms:.2f} ms" for row in found)
        print(f"  {in_flight} in flight, {name}: {told}", file=sys.stderr)
    return rows


async def one_turn(side: Side, in_flight: int, seconds: float) -> Row:
    """Measure one window of one side. Exceptions from its operations propagate."""
    opened: list[Opened] = []
    try:
        for number in range(in_flight):
            opened.append(await side.open(number))
        operations = [operation for operation, _ in opened]
        return await measure(side.name, "", operations, side.pids(), seconds, windows=1)
    finally:
        for _, close in opened:
            close()
