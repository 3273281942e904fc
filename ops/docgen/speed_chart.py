"""Draw runstate's speed relative to other systems as an SVG bar chart with a logarithmic scale."""

import math
from collections.abc import Sequence
from html import escape

from ops.bench.framework.figures import Figure, Peer

_STYLE = """\
.d { --ink: #14201f; --mut: #566464; --line: #838f8f; --sheet: #ffffff; --acc: #0b6b62; }
@media (prefers-color-scheme: dark) {
.d { --ink: #e4eaea; --mut: #9aa8a8; --line: #6d7a7b; --sheet: #161b1c; --acc: #5cc4b6; }
}
.d text { font: 13px Inter, system-ui, -apple-system, "Segoe UI", sans-serif; fill: var(--ink); }
.d .m { fill: var(--mut); } .d .b { font-weight: 600; } .d .e { text-anchor: end; }
.d .axis { stroke: var(--line); stroke-dasharray: 2 3; } .d .more { fill: var(--acc); } .d .less { fill: var(--line); }
"""
_WIDTH, _LABEL_WIDTH, _DOUBLING = 640, 250, 46  # pixels; a factor of two takes _DOUBLING
_MIN_LOG2, _MAX_LOG2 = -4.0, 3.0  # the range of ratios that fits
_AXIS = round(_LABEL_WIDTH - _MIN_LOG2 * _DOUBLING)  # x of ratio 1


def draw(figures: Sequence[Figure]) -> str:
    """Return a chart with a group for each figure, and a bar for each of its peers."""
    elements = [
        '<text x="4" y="18" class="b">Speed of runstate relative to each system</text>',
        '<text x="4" y="36" class="m">Log scale. Below 1, runstate is slower. Above 1, it is faster.</text>',
    ]
    y = 68
    for figure in figures:
        elements.append(f'<text x="4" y="{y}" class="b">{_plain(figure.label)}</text>')
        top = y + 6
        for peer in figure.peers:
            y += 20
            elements += _bar(figure, peer, y)
        elements.append(f'<line x1="{_AXIS}" y1="{top}" x2="{_AXIS}" y2="{y + 8}" class="axis"/>')
        y += 30
    elements.append(f'<text x="{_AXIS}" y="{y - 4}" class="m" text-anchor="middle">1 = same speed</text>')
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {y + 10}" class="d" width="{_WIDTH}"'
    return "\n".join([f'{head} height="{y + 10}">', f"<style>\n{_STYLE}</style>", *elements, "</svg>\n"])


def _bar(figure: Figure, peer: Peer, y: int) -> list[str]:
    speed = figure.speedup(peer)
    length = max(_MIN_LOG2, min(math.log2(speed), _MAX_LOG2)) * _DOUBLING
    left, kind = (_AXIS, "more") if length >= 0 else (_AXIS + length, "less")
    return [
        f'<text x="{_LABEL_WIDTH - 4}" y="{y}" class="m e">{_plain(peer.name)}</text>',
        f'<rect x="{left:.0f}" y="{y - 11}" width="{abs(length):.0f}" height="14" rx="2" class="{kind}"/>',
        f'<text x="{_AXIS + max(length, 0) + 6:.0f}" y="{y}">{speed:#.2g} ×</text>',
    ]


def _plain(markdown: str) -> str:
    return escape(markdown.replace("`", ""))
