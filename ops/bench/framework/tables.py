"""Format figures as table rows, for the terminal and the documentation."""

import statistics
from collections.abc import Sequence

from ops.bench.framework.figures import Figure

HEADER = ("Measurement", "runstate", "Compared with", "Its result", "Ratio", "runstate is")

Table = tuple[Sequence[str], Sequence[Sequence[str]]]  # a header and rows


def build(figures: Sequence[Figure]) -> list[Table]:
    """Return the table of a part's figures, and a table with a row for each step if the part has steps."""
    single = [figure for figure in figures if not figure.step]
    width = len(HEADER) if any(figure.peers for figure in single) else 2
    header, *body = (row[:width] for row in (HEADER, *_rows(single)))
    steps: dict[str, dict[str, str]] = {}
    for figure in figures:
        if figure.step:
            steps.setdefault(figure.step, {})[figure.label] = amount(figure.value, figure.unit)
    if not steps:
        return [(header, body)]
    labels = list(dict.fromkeys(label for cells in steps.values() for label in cells))
    by_step = [[step, *(cells.get(label, "") for label in labels)] for step, cells in steps.items()]
    return [(header, body), (["Load", *labels], by_step)]


def _rows(figures: Sequence[Figure]) -> list[tuple[str, ...]]:
    """Return a row for each comparison, and one for each figure that has none."""
    found: list[tuple[str, ...]] = []
    for figure in figures:
        ours = (figure.label, _with_range(figure.values, figure.unit))
        if not figure.peers:
            found.append((*ours, "", "", "", ""))
        for peer in figure.peers:
            theirs, ratio = _with_range(peer.values, figure.unit), _with_range(figure.ratios(peer), "")
            found.append((*ours, peer.name, theirs, ratio, figure.verdict(peer)))
            ours = ("", "")
    return found


def amount(value: float, unit: str) -> str:
    """Format a value with its unit: three significant digits, or an integer from 100 upwards."""
    number = f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
    return f"{number}{unit}" if unit in {"", "/s", "%"} else f"{number} {unit}"


def _with_range(values: Sequence[float], unit: str) -> str:
    median, low, high = amount(statistics.median(values), unit), amount(min(values), ""), amount(max(values), "")
    return median if low == high else f"{median} ({low}–{high})"
