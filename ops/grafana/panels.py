"""Build Grafana dashboard JSON from panel definitions.

All panels share one style. Write queries without a cluster selector: this module adds one to every metric, using the
dashboard's `cluster` variable.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from typing import Any

METRIC = re.compile(r"\b((?:runstate|process)_\w+)(?:\{([^}]*)\})?")
CLUSTER = 'job="$cluster"'
DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
COLUMNS = 24
HEIGHT = 8


@dataclass(frozen=True)
class Panel:
    """A time series graph or a single statistic.

    Attributes:
        title: The panel's heading.
        about: The description, which explains how to read the panel.
        queries: PromQL queries, keyed by legend format.
        unit: A Grafana unit. Use "short" for plain numbers.
        width: The width in grid columns, out of 24.
        stacked: Whether to stack the series, for values that add up to a total.
        number: Whether to show only the latest value instead of a graph.
        highest: The maximum of the axis, for bounded values.
    """

    title: str
    about: str
    queries: dict[str, str]
    unit: str = "short"
    width: int = 8
    stacked: bool = False
    number: bool = False
    highest: float | None = None


@dataclass(frozen=True)
class Dashboard:
    """A dashboard. `rows` maps each row heading to its panels."""

    uid: str
    title: str
    about: str
    rows: dict[str, list[Panel]] = field(default_factory=dict)

    def json(self) -> dict[str, Any]:
        return {
            "uid": self.uid,
            "title": self.title,
            "description": self.about,
            "tags": ["runstate"],
            "schemaVersion": 39,
            "editable": True,
            "refresh": "30s",
            "time": {"from": "now-1h", "to": "now"},
            "links": [
                {"type": "dashboards", "title": "Runstate", "tags": ["runstate"], "keepTime": True, "includeVars": True}
            ],
            "templating": {"list": _VARIABLES},
            "panels": list(self._panels()),
        }

    def _panels(self) -> Iterator[dict[str, Any]]:
        ids, y = count(1), 0
        for heading, panels in self.rows.items():
            yield {
                "id": next(ids),
                "type": "row",
                "title": heading,
                "collapsed": False,
                "gridPos": _at(0, y, COLUMNS, 1),
            }
            x, y = 0, y + 1
            for panel in panels:
                if x + panel.width > COLUMNS:
                    x, y = 0, y + HEIGHT
                yield _panel(panel, next(ids), _at(x, y, panel.width, HEIGHT))
                x += panel.width
            y += HEIGHT


_VARIABLES = [
    {"name": "datasource", "label": "Prometheus", "type": "datasource", "query": "prometheus"},
    {
        "name": "cluster",
        "label": "Cluster",
        "type": "query",
        "datasource": DATASOURCE,
        "query": {"query": "label_values(runstate_raft_term, job)", "refId": "cluster"},
        "refresh": 2,
        "sort": 1,
    },
]


def of_cluster(query: str) -> str:
    """Restrict every metric in the query to the selected cluster."""
    return METRIC.sub(lambda found: f"{found[1]}{{{CLUSTER}{f', {found[2]}' if found[2] else ''}}}", query)


def _at(x: int, y: int, width: int, height: int) -> dict[str, int]:
    return {"x": x, "y": y, "w": width, "h": height}


def _panel(panel: Panel, id_: int, at: dict[str, int]) -> dict[str, Any]:
    look: dict[str, Any] = {"unit": panel.unit, "min": 0}
    if panel.highest is not None:
        look["max"] = panel.highest
    if not panel.number:
        look["custom"] = {
            "lineWidth": 1,
            "fillOpacity": 30 if panel.stacked else 5,
            "showPoints": "never",
            "stacking": {"mode": "normal" if panel.stacked else "none"},
        }
    options: dict[str, Any] = (
        {"reduceOptions": {"calcs": ["lastNotNull"]}, "textMode": "value_and_name", "colorMode": "none"}
        if panel.number
        else {
            "legend": {"displayMode": "list", "placement": "bottom"},
            "tooltip": {"mode": "multi", "sort": "desc"},
        }
    )
    return {
        "id": id_,
        "type": "stat" if panel.number else "timeseries",
        "title": panel.title,
        "description": panel.about,
        "datasource": DATASOURCE,
        "gridPos": at,
        "fieldConfig": {"defaults": look, "overrides": []},
        "options": options,
        "targets": [
            {"refId": chr(ord("A") + number), "expr": of_cluster(query), "legendFormat": legend}
            for number, (legend, query) in enumerate(panel.queries.items())
        ],
    }
