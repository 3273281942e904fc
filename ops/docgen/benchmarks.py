"""What `make bench-peers` found, as the documentation tells it: one table, one picture, and a few lines for the README.

The figures are in `figures.json`, with the day and the machine. Nothing here is written by hand, so that no page says
more than was measured.
"""

import math
import re
from html import escape
from itertools import groupby
from pathlib import Path
from textwrap import fill

from ops.bench.figures import Figure, Run, amount, cells

DOCS = Path(__file__).resolve().parent.parent / "docs"
FILE = DOCS / "figures.json"
NOT_YET = "Not measured yet: `make bench-peers` does it in ten minutes."
README = DOCS.parent.parent / "README.md"
PICTURE = "ops/docs/pictures/speed.svg"

_BEGIN, _END = "<!-- Made by `make bench-peers`. -->\n", "<!-- Until here. -->"
_STYLE = """\
.d { --ink: #14201f; --mut: #566464; --line: #838f8f; --sheet: #ffffff; --acc: #0b6b62; }
@media (prefers-color-scheme: dark) {
.d { --ink: #e4eaea; --mut: #9aa8a8; --line: #6d7a7b; --sheet: #161b1c; --acc: #5cc4b6; }
}
.d text { font: 13px Inter, system-ui, -apple-system, "Segoe UI", sans-serif; fill: var(--ink); }
.d .m { fill: var(--mut); } .d .b { font-weight: 600; } .d .e { text-anchor: end; }
.d .axis { stroke: var(--line); stroke-dasharray: 2 3; } .d .more { fill: var(--acc); } .d .less { fill: var(--line); }
"""
_WIDTH, _LABELS, _DOUBLING = 600, 210, 46  # pixels: all, in front of the bars, for each factor of two
_ONE = _LABELS + 3 * _DOUBLING  # where as fast is
_PEERS = ("etcd", "PostgreSQL", "Redis")


def table() -> str:
    """All figures, with their goals."""
    if not FILE.exists():
        return NOT_YET
    run = Run.read(FILE)
    lines = [_where(run), "", "| | here | beside | there | ratio | goal |", "| --- | --- | --- | --- | --- | --- |"]
    for figure in run.figures:
        what, ours, beside, theirs, ratio, goal = cells(figure)
        missed = ", missed" if figure.reached is False else ""
        lines.append(f"| {what} | {ours} | {beside} | {theirs} | {ratio} | {goal}{missed} |")
    lines += [f"\nNot measured: {name} ({why})." for name, why in run.troubles.items()]
    return "\n".join(lines)


def picture() -> str:
    """How many times as fast as each of the others, on a scale of doublings."""
    rows, y = [], 24
    figures = [figure for figure in Run.read(FILE).figures if figure.beside.startswith(_PEERS)]
    for what, beside in groupby(figures, lambda figure: figure.what):
        rows.append(f'<text x="4" y="{y}" class="b">{escape(_whole(what))}</text>')
        for figure in beside:
            y += 20
            rows += _bar(figure, y)
        y += 30
    top = f'<text x="{_ONE}" y="{y}" class="m" text-anchor="middle">as fast</text>'
    axis = f'<line x1="{_ONE}" y1="32" x2="{_ONE}" y2="{y - 14}" class="axis"/>'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {y + 10}" class="d" width="{_WIDTH}"'
    return "\n".join([f'{head} height="{y + 10}">', f"<style>\n{_STYLE}</style>", axis, *rows, top, "</svg>\n"])


def readme() -> str:
    """The README as it is, with what was measured last."""
    text = README.read_text(encoding="utf-8")
    if not FILE.exists():
        return text
    before, begin, rest = text.partition(_BEGIN)
    _, end, after = rest.partition(_END)
    assert begin, f"README.md has no {_BEGIN!r}"
    assert end, f"README.md has no {_END!r}"
    return before + begin + _summary() + end + after


def beside_etcd() -> str:
    """How many times as fast as etcd's session lock."""
    if not FILE.exists():
        return NOT_YET
    found = [figure for figure in Run.read(FILE).figures if figure.beside == "etcd, session lock"]
    told = [
        f"- {_whole(figure.what)}: **{_times(figure):.1f} times** as fast as etcd's session lock" for figure in found
    ]
    return "\n".join(told)


def _summary() -> str:
    run = Run.read(FILE)
    alone = [f"| {figure.what} | {amount(figure.ours, figure.unit)} |" for figure in run.figures if _is_told(figure)]
    told = f"{_where(run)} How many times as fast as each of the others, which ran beside it:"
    picture = f"![Claims, reads and tasks: times as fast as etcd, PostgreSQL and Redis]({PICTURE})"
    lines = [fill(told, 120, break_on_hyphens=False), "", picture, ""]
    return "\n".join([*lines, "| | |", "| --- | --- |", *alone, ""] if alone else lines)


def _is_told(figure: Figure) -> bool:
    return figure.what.startswith(("SIGKILL", "a node restarts", "a finished task"))


def _where(run: Run) -> str:
    about = run.about
    return (
        f"Three nodes, their disk and the load on one machine with {about['cores']} cores ({about['processor']}, "
        f"{about['fileSystem']}, {about['syncMs']:.2g} ms a sync), on {str(about['date'])[:10]}; every write is synced "
        f"by a majority before it is answered."
    )


def _whole(what: str) -> str:
    """A title that stands alone: in the table some say "the same"."""
    return re.sub("^the same", "claims", what)


def _times(figure: Figure) -> float:
    assert figure.ratio
    return 1 / figure.ratio if figure.at_most else figure.ratio


def _bar(figure: Figure, y: int) -> list[str]:
    times = _times(figure)
    length = max(-2.5, min(math.log2(times), 4.0)) * _DOUBLING
    left, kind = (_ONE, "more") if length >= 0 else (_ONE + length, "less")
    end = _ONE + max(length, 0) + 6
    return [
        f'<text x="{_LABELS - 4}" y="{y}" class="m e">{escape(figure.beside)}</text>',
        f'<rect x="{left:.0f}" y="{y - 11}" width="{abs(length):.0f}" height="14" rx="2" class="{kind}"/>',
        f'<text x="{end:.0f}" y="{y}">{times:.2g} ×</text>',
    ]
