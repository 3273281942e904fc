"""Write the results of a chaos run as `report.json` and a self-contained `report.html`.

The HTML page has a timeline of faults, leadership, throughput and latency.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from itertools import pairwise
from pathlib import Path
from typing import Any

from chaos.run import Outcome

WIDTH, LEFT, RIGHT = 1080, 84, 12
FAULT_HEIGHT, NODE_HEIGHT, GRAPH_HEIGHT, GAP = 15, 13, 90, 26
SLOWEST_MS = 20_000  # the top of the latency graph
STATES = {"leads": "leader", "follows": "follower", "alone": "no leader", "silent": "unreachable"}
STYLE = """
:root{color-scheme:light dark;--ink:#1c2330;--soft:#6b7585;--line:#d9dee6;--paper:#fff;--good:#1a7f4b;--bad:#c0322b;
--fault:#e9a23b;--leads:#2f6fde;--follows:#c4d6f7;--alone:#f0c9c6;--silent:#c0322b}
@media(prefers-color-scheme:dark){:root{--ink:#e6e9ef;--soft:#98a2b3;--line:#343c49;--paper:#14181f;--good:#4cc38a;
--bad:#ff7b72;--follows:#28406b;--alone:#5c302d}}
body{font:15px/1.5 system-ui,sans-serif;color:var(--ink);background:var(--paper);max-width:1080px;margin:2rem auto;
padding:0 1rem}h1{font-size:1.5rem;margin:0}.soft{color:var(--soft)}.good{color:var(--good)}.bad{color:var(--bad)}
svg{width:100%;height:auto;margin:1.2rem 0}svg text{font:11px system-ui,sans-serif;fill:var(--soft)}
li{margin:.25rem 0}ul{list-style:none;padding:0}pre{white-space:pre-wrap;overflow-wrap:anywhere;font-size:12px;
border-left:3px solid var(--bad);padding-left:.8rem;margin:.3rem 0}code{overflow-wrap:anywhere}
"""


def write_report(outcome: Outcome, folder: Path) -> Path:
    """Write both reports and return the path of the HTML page."""
    facts = summary(outcome)
    (folder / "report.json").write_text(json.dumps(facts, indent=1, ensure_ascii=False) + "\n")
    page = folder / "report.html"
    page.write_text(html(facts), encoding="utf-8")
    return page


def command(outcome: Outcome) -> str:
    """Return the command that repeats this run's fault schedule."""
    plan = outcome.plan
    faults = f' --faults "{",".join(plan.faults)}"' if plan.faults else ""
    bug = f" --bug {plan.bug}" if plan.bug else ""
    return f"python -m chaos --seed {plan.seed} --seconds {plan.seconds:g}{faults}{bug}"


def summary(outcome: Outcome) -> dict[str, Any]:
    """Return the content of `report.json`. Times are in seconds from the start of the run."""

    def at(ns: int) -> float:
        return round((ns - outcome.began_ns) / 1e9, 2)

    responses = [(at(one.ended_ns), (one.ended_ns - one.began_ns) / 1e6) for one in outcome.requests if one.succeeded]
    rounds = [
        (at(fact.at_ns), (fact.at_ns - fact["began_ns"]) / 1e6)
        for fact in outcome.history.of("round.ended")
        if not fact["trouble"]
    ]
    return {
        "held": outcome.passed,
        "seed": outcome.plan.seed,
        "bug": outcome.plan.bug,
        "command": command(outcome),
        "seconds": at(outcome.ended_ns),
        "calm_from": at(outcome.healed_ns),
        "answered_requests": len(responses),
        "rounds_of_workers": len(rounds),
        "verdicts": [{"promise": one.invariant, "violations": list(one.violations)} for one in outcome.verdicts],
        "skipped": outcome.skipped,
        "faults": [{"name": one.name, "from": at(one.began_ns), "to": at(one.ended_ns)} for one in outcome.faults],
        "leadership": {
            name: _spans(
                [(at(one.at_ns), one.state) for one in seen if outcome.began_ns <= one.at_ns <= outcome.ended_ns]
            )
            for name, seen in outcome.leadership.items()
        },
        "by_second": _by_second(responses, at(outcome.ended_ns)),
    }


def _spans(seen: Sequence[tuple[float, str]]) -> list[dict[str, Any]]:
    """Merge consecutive samples with the same state into intervals."""
    spans: list[dict[str, Any]] = []
    for (at, state), (until, _) in pairwise(seen):
        if spans and spans[-1]["state"] == state:
            spans[-1]["to"] = until
        else:
            spans.append({"state": state, "from": at, "to": until})
    return spans


def _by_second(responses: Iterable[tuple[float, float]], seconds: float) -> list[dict[str, float]]:
    """Return the number of responses and their median and maximum latency for each second."""
    took: list[list[float]] = [[] for _ in range(int(seconds) + 1)]
    for at, ms in responses:
        if 0 <= at < len(took):
            took[int(at)].append(ms)
    return [
        {"answers": len(of), "median_ms": round(sorted(of)[len(of) // 2], 1), "slowest_ms": round(max(of), 1)}
        if of
        else {"answers": 0, "median_ms": 0.0, "slowest_ms": 0.0}
        for of in took
    ]


# ---------------------------------------------------------------------- HTML


def html(facts: Mapping[str, Any]) -> str:
    """Render a summary as an HTML page."""
    verdict = '<b class="good">all checks passed</b>' if facts["held"] else '<b class="bad">a check failed</b>'
    bug = f", with the injected bug <b>{escape(facts['bug'])}</b>" if facts["bug"] else ""
    rows = "".join(_verdict_html(one) for one in facts["verdicts"])
    rows += "".join(f'<li class="soft">Skipped {escape(one)}</li>' for one in facts["skipped"])
    return f"""<!doctype html><html lang="en"><meta charset="utf-8">
<meta name="viewport" content="width=device-width"><title>Chaos, seed {facts["seed"]}</title><style>{STYLE}</style>
<h1>Chaos, seed {facts["seed"]}: {verdict}</h1>
<p class="soft">{len(facts["faults"])} faults in {facts["calm_from"]:.0f} s{bug}; {facts["answered_requests"]:,}
successful requests, {facts["rounds_of_workers"]:,} workload rounds. To repeat:
<code>{escape(facts["command"])}</code></p>
{timeline_svg(facts)}
<ul>{rows}</ul></html>
"""


def _verdict_html(verdict: Mapping[str, Any]) -> str:
    violations = verdict["violations"]
    mark = '<span class="bad">✗</span>' if violations else '<span class="good">✓</span>'
    return f"<li>{mark} {escape(verdict['promise'])}{''.join(f'<pre>{escape(one)}</pre>' for one in violations)}</li>"


def timeline_svg(facts: Mapping[str, Any]) -> str:
    """Render the timeline of a summary as SVG."""
    scale: float = (WIDTH - LEFT - RIGHT) / max(facts["seconds"], 1)

    def x(seconds: float) -> float:
        return round(LEFT + max(seconds, 0) * scale, 1)

    def bar(span: Mapping[str, Any], y: float, height: float, color: str, title: str) -> str:
        width = max(1.0, x(span["to"]) - x(span["from"]))
        shape = (
            f'<rect x="{x(span["from"])}" y="{y}" width="{width:.1f}" height="{height}" fill="var(--{color})" rx="2">'
        )
        return f"{shape}<title>{escape(title)}, {span['from']} to {span['to']} s</title></rect>"

    parts, y = [], 4.0
    lanes = min(4, max(1, len(facts["faults"])))
    bottom = y + lanes * FAULT_HEIGHT
    for number, fault in enumerate(facts["faults"]):
        top = y + number % lanes * FAULT_HEIGHT
        near_end = fault["from"] > 0.85 * facts["seconds"]
        place = f'x="{x(fault["from"]) - 3}" text-anchor="end"' if near_end else f'x="{x(fault["to"]) + 3}"'
        parts.append(bar(fault, top, FAULT_HEIGHT - 4, "fault", fault["name"]))
        parts.append(f'<text {place} y="{top + 9}">{escape(fault["name"])}</text>')
    parts.append(f'<text x="0" y="{y + 9}">faults</text>')
    y = bottom + GAP / 2
    for name, spans in facts["leadership"].items():
        parts.append(f'<text x="0" y="{y + 9}">{escape(name)}</text>')
        parts += [bar(span, y, NODE_HEIGHT - 3, span["state"], f"{name}: {STATES[span['state']]}") for span in spans]
        y += NODE_HEIGHT
    seconds = facts["by_second"]
    most = max([one["answers"] for one in seconds] or [1]) or 1
    for column, (state, word) in enumerate(STATES.items()):
        parts.append(f'<rect x="{LEFT + 130 * column}" y="{y + 4}" width="9" height="9" fill="var(--{state})"/>')
        parts.append(f'<text x="{LEFT + 130 * column + 13}" y="{y + 12}">{word}</text>')
    y += GAP + 8
    parts.append(
        _graph("responses/s", f"{most}", y, [(x(at), one["answers"] / most) for at, one in enumerate(seconds)])
    )
    y += GRAPH_HEIGHT + GAP
    slow = [(x(at), min(1.0, one["slowest_ms"] / SLOWEST_MS) ** 0.5) for at, one in enumerate(seconds)]
    parts.append(_graph("max latency", f"{SLOWEST_MS // 1000} s", y, slow))
    y += GRAPH_HEIGHT
    for at in range(0, int(facts["seconds"]) + 1, 10):
        parts.append(f'<text x="{x(at)}" y="{y + 14}" text-anchor="middle">{at} s</text>')
    return f'<svg viewBox="0 0 {WIDTH} {y + 20:.0f}" role="img" aria-label="Timeline of the run">{"".join(parts)}</svg>'


def _graph(name: str, top: str, y: float, points: Sequence[tuple[float, float]]) -> str:
    """Render an area graph. Each point is an x coordinate and a height from 0 to 1."""
    floor = y + GRAPH_HEIGHT
    line = " ".join(f"{x},{floor - height * GRAPH_HEIGHT:.1f}" for x, height in points)
    first, last = (points[0][0], points[-1][0]) if points else (LEFT, LEFT)
    return (
        f'<text x="0" y="{y + 9}">{escape(name)}</text><text x="{LEFT - 6}" y="{y + 24}" text-anchor="end">{top}</text>'
        f'<polygon points="{first},{floor} {line} {last},{floor}" fill="var(--follows)" stroke="var(--leads)"/>'
        f'<line x1="{LEFT}" x2="{WIDTH - RIGHT}" y1="{floor}" y2="{floor}" stroke="var(--line)"/>'
    )
