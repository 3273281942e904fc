"""Benchmark results: each figure with its target and, where there is one, the value of another system.

A run's figures and a description of the machine are stored in one file, from which the documentation is generated.
"""

import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from ops.bench.measure import Row
from runstate_api.cli.core.table import table

# The labels shown to readers, by a pattern for `Figure.what`. A figure that matches none is shown as it is named.
# `{previous}` stands for the previous label up to its colon.
LABELS = {
    r"claim acquire \+ release, (\d+) in flight": r"Claim acquire + release: throughput, \1 concurrent",
    r"the same through all nodes, (\d+) in flight": r"Claim acquire + release via all nodes: throughput, \1 concurrent",
    r"the same, one in flight, median": "Claim acquire + release: median latency, one client",
    r"the same in batches of (\d+), (\d+) in flight": (
        r"Claim acquire + release in batches of \1: throughput, \2 concurrent"
    ),
    r"a read, never old, (\d+) in flight": r"Linearizable read: throughput, \1 concurrent",
    r"p99 as a multiple of the median \((.+)\) at half.*": (
        r"Claims at half load during backups: p99 latency divided by the median (\1)"
    ),
    r"task submit \+ admit \+ complete, (\d+) workers": r"Task submit + admit + complete: throughput, \1 workers",
    r"a replica alone, mixed.*": "State machine only: mixed operations on one core",
    r"the same, tasks admitted.*": "State machine only: task admissions that need a pool, a quota and a budget",
    r"(\S+) tasks that are queued:.*": r"CPU time per operation with \1 queued tasks",
    r"(\S+) claims that are held:.*": r"CPU time per operation with \1 held claims",
    r"(\S+) tasks that wait for a pool.*": r"CPU time per operation with \1 tasks blocked on a pool",
    r"(\S+) in line for a quota:.*": r"CPU time per operation with \1 quota waiters",
    r"SIGKILL of the leader to the next acknowledged write(.*)": (
        r"Failover: leader SIGKILL to next acknowledged write\1"
    ),
    r"the same, the worst": "Failover: slowest",
    r"a finished task, with (\d+) .*": r"Memory per finished task (\1-character input and result)",
    r"a node restarts with (\S+) results.*": r"Node restart with \1 results: time until ready",
    r"an empty node gets them.*": "Snapshot transfer of those results to an empty node: time until ready",
    r"an image of (\S+) changes.*": r"Writing a snapshot of \1 changes: longest request delay",
    r"(\S+) long polls a node.*": r"\1 idle long polls per node: CPU of the busiest node",
    r"the same: entries in the log": "{previous}: log entries written",
    r"(\S+) leases of (\d+ s) renewed, (\d+) by.*": r"Renewing \1 leases of \2, \3 per request: leases lost",
    r"(\S+) leases of (\d+ s) renewed, each.*": r"Renewing \1 leases of \2, one per request: leases lost",
    r"the same: of a core, the leader": "{previous}: CPU of the leader",
    r"a read by the Python client, (\d+) .*": r"Python client, \1 concurrent: CPU time per read",
    r"a change, likewise": "{previous}: CPU time per write",
}
# Likewise for `Figure.beside`.
BASELINE_LABELS = {"etcd, a lease a lock": "etcd, new lease per lock", "with 100": "runstate with 100"}


class Figure(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    """One measurement.

    Attributes:
        goal: The target. It applies to `ratio` if there is one, and otherwise to `ours`.
        at_most: Whether lower is better, which makes the target an upper bound.
        beside: The system or baseline for which `theirs` was measured.
        ratio: Our value divided by theirs; the median over the rounds.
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
        """Whether the target was met, or None if there is no target."""
        if self.goal is None:
            return None
        found = self.ours if self.ratio is None else self.ratio
        return found <= self.goal if self.at_most else found >= self.goal


class Given(msgspec.Struct, frozen=True):
    """Settings for a benchmark part: the length of a measurement window and the systems to compare with."""

    seconds: float = 5.0
    peers: Sequence[str] = ()


class Run(msgspec.Struct, frozen=True, rename="camel"):
    """The results of one run. `troubles` maps each part or system that produced no figures to the reason."""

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
    """Compare the first system in `rows` with each of the others, or return its figure alone if there are none.

    Args:
        goals: Target ratios, by the name of the other system.
        of: `per_second` or `p50_ms`.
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


def labelled(figures: Sequence[Figure]) -> list[Figure]:
    """Return the figures with `what` replaced by a label that makes sense without the preceding rows."""
    result: list[Figure] = []
    for figure in figures:
        matches = (match.expand(text) for name, text in LABELS.items() if (match := re.fullmatch(name, figure.what)))
        previous = result[-1].what.partition(":")[0] if result else ""
        label = next(matches, figure.what).replace("{previous}", previous)
        beside = BASELINE_LABELS.get(figure.beside, figure.beside)
        result.append(msgspec.structs.replace(figure, what=label, beside=beside))
    return result


def number(value: float) -> str:
    """Format a number with three significant digits, or as an integer from 100 upwards."""
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def amount(value: float, unit: str) -> str:
    """Format a number with its unit."""
    return f"{number(value)}{'' if unit in {'/s', '%'} else ' '}{unit}".rstrip()


def cells(figure: Figure) -> tuple[str, str, str, str, str, str]:
    """Return a table row: measurement, our value, other system, its value, ratio and target."""
    sign = "≤" if figure.at_most else "≥"
    theirs = "" if figure.theirs is None else amount(figure.theirs, figure.unit)
    ratio = "" if figure.ratio is None else f"{figure.ratio:.2f}"
    unit = "" if figure.ratio is not None else figure.unit
    goal = "" if figure.goal is None else f"{sign} {amount(figure.goal, unit)}"
    return figure.what, amount(figure.ours, figure.unit), figure.beside, theirs, ratio, goal


def report(run: Run) -> str:
    """Format a run as a text table."""
    heads = ("MEASUREMENT", "RUNSTATE", "COMPARED WITH", "ITS RESULT", "RATIO", "TARGET", "")
    marks = {None: "", True: "met", False: "MISSED"}
    lines = [f"{name}: {value}" for name, value in run.about.items()]
    lines += ["", table(heads, [(*cells(figure), marks[figure.reached]) for figure in labelled(run.figures)])]
    lines += [f"{name}: not measured: {why}" for name, why in run.troubles.items()]
    return "\n".join(lines)
