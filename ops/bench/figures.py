"""What was measured, line by line: a figure of ours, beside another system's where there is one, and its goal.

All figures of one run and the machine that they mean something for are one file, from which the pages of the
documentation and its picture are made.
"""

import statistics
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from ops.bench.measure import Row
from runstate_api.cli.core.table import table


class Figure(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    """beside: whose `theirs` is. ratio: of ours to theirs, the median of those of each round; then the goal is of it.

    at_most: the goal is a ceiling, and less is better.
    """

    what: str
    unit: str
    ours: float
    goal: float | None = None
    at_most: bool = False
    beside: str = ""
    theirs: float | None = None
    ratio: float | None = None

    @property
    def reached(self) -> bool | None:
        """None without a goal."""
        if self.goal is None:
            return None
        found = self.ours if self.ratio is None else self.ratio
        return found <= self.goal if self.at_most else found >= self.goal


class Given(msgspec.Struct, frozen=True):
    """What a part is to do. seconds: of a window. peers: names of the systems to measure beside ours."""

    seconds: float = 5.0
    peers: Sequence[str] = ()


class Run(msgspec.Struct, frozen=True, rename="camel"):
    """All of one run. troubles: of the parts that gave no figures, by their names."""

    about: Mapping[str, Any]
    figures: Sequence[Figure]
    troubles: Mapping[str, str]

    @classmethod
    def read(cls, file: Path) -> "Run":
        return msgspec.json.decode(file.read_bytes(), type=cls)

    def write(self, file: Path) -> None:
        file.write_bytes(msgspec.json.format(msgspec.json.encode(self), indent=1) + b"\n")


def per_second(row: Row) -> float:
    return row.per_second


def p50_ms(row: Row) -> float:
    return row.p50_ms


def compared(
    what: str,
    rows: Mapping[str, Sequence[Row]],
    goals: Mapping[str, float] | None = None,
    of: Callable[[Row], float] = per_second,
) -> list[Figure]:
    """The first system of `rows` beside each of the others, in rounds that they took in turns; alone if there is none.

    goals: of the ratio, by the other's name. of: `per_second` or `p50_ms`.
    """
    ours, *_ = rows.values()
    others = list(rows.items())[1:]
    unit, at_most = ("ms", True) if of is p50_ms else ("/s", False)
    mine = statistics.median(map(of, ours))
    if not others:
        return [Figure(what, unit, mine, at_most=at_most)]
    return [
        Figure(
            what,
            unit,
            mine,
            (goals or {}).get(name),
            at_most,
            name,
            statistics.median(map(of, theirs)),
            statistics.median(of(one) / of(other) for one, other in zip(ours, theirs, strict=True)),
        )
        for name, theirs in others
    ]


def number(value: float) -> str:
    """As people read it: three digits, or all of a large one."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def amount(value: float, unit: str) -> str:
    """With its unit."""
    return f"{number(value)}{'' if unit in {'/s', '%'} else ' '}{unit}".rstrip()


def cells(figure: Figure) -> tuple[str, str, str, str, str, str]:
    """What, ours, beside whom, theirs, ratio, goal."""
    sign = "≤" if figure.at_most else "≥"
    theirs = "" if figure.theirs is None else amount(figure.theirs, figure.unit)
    ratio = "" if figure.ratio is None else f"{figure.ratio:.2f}"
    unit = "" if figure.ratio is not None else figure.unit
    goal = "" if figure.goal is None else f"{sign} {amount(figure.goal, unit)}"
    return figure.what, amount(figure.ours, figure.unit), figure.beside, theirs, ratio, goal


def report(run: Run) -> str:
    """All of it as text."""
    heads = ("WHAT", "OURS", "BESIDE", "THEIRS", "RATIO", "GOAL", "")
    marks = {None: "", True: "reached", False: "MISSED"}
    lines = [f"{name}: {value}" for name, value in run.about.items()]
    lines += ["", table(heads, [(*cells(figure), marks[figure.reached]) for figure in run.figures])]
    lines += [f"{name}: no figures, {why}" for name, why in run.troubles.items()]
    return "\n".join(lines)
