"""Format figures as table rows, for the terminal and the documentation."""

import statistics
from collections.abc import Sequence

from ops.bench.framework.figures import Figure

HEADER = ("Measurement", "runstate", "Compared with", "Its result", "Ratio", "runstate is")

Table = tuple[Sequence[str], Sequence[Sequence[str]]]  # a header and rows


def build(figures: Sequence[Figure]) -> list[Table]:
    """Return the tables of a part's comparisons, of its other figures and of its steps, without any that is empty."""
    single = [figure for figure in figures if not figure.step]
    alone = [(figure.label, _with_range(figure.values, figure.unit)) for figure in single if not figure.peers]
    found: list[Table] = [(HEADER, _comparisons(single)), (HEADER[:2], alone), _steps(figures)]
    return [(header, rows) for header, rows in found if rows]


def _comparisons(figures: Sequence[Figure]) -> list[tuple[str, ...]]:
    """Return a row for each peer of each figure."""
    found: list[tuple[str, ...]] = []
    for figure in figures:
        ours = (figure.label, _with_range(figure.values, figure.unit))
        for peer in figure.peers:
            theirs, ratio = _with_range(peer.values, figure.unit), _with_range(figure.ratios(peer), "")
            found.append((*ours, peer.name, theirs, ratio, figure.verdict(peer)))
            ours = ("", "")
    return found


def _steps(figures: Sequence[Figure]) -> Table:
    """Return a table with a row for each level of load."""
    steps: dict[str, dict[str, str]] = {}
    for figure in figures:
        if figure.step:
            steps.setdefault(figure.step, {})[figure.label] = amount(figure.value, figure.unit)
    labels = list(dict.fromkeys(label for cells in steps.values() for label in cells))
    return ["Load", *labels], [[step, *(cells.get(label, "") for label in labels)] for step, cells in steps.items()]


def amount(value: float, unit: str) -> str:
    """Format a value with its unit: three significant digits, or an integer from 100 upwards."""
    number = f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
    return f"{number}{unit}" if unit in {"", "/s", "%"} else f"{number} {unit}"


def _with_range(values: Sequence[float], unit: str) -> str:
    median, low, high = amount(statistics.median(values), unit), amount(min(values), ""), amount(max(values), "")
    return median if low == high else f"{median} ({low}–{high})"
