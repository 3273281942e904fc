"""What was measured is told as it was found: a goal that was missed says so, and who is faster has the longer bar."""

import importlib
from pathlib import Path
from xml.etree import ElementTree

import pytest

from ops.bench.__main__ import PARTS
from ops.bench.figures import Figure, Run
from ops.docgen import benchmarks

ABOUT = {"date": "2026-12-01T10:00:00Z", "processor": "P", "cores": 2, "fileSystem": "ext4", "syncMs": 0.15}
FIGURES = [
    Figure("claim acquire + release, 64 in flight", "/s", 9_000.0, 3.0, False, "etcd, session lock", 3_000.0, 3.0),
    Figure("the same, one in flight, median", "ms", 2.0, 0.7, True, "etcd, session lock", 1.6, 1.25),
    Figure("the same, one in flight, median", "ms", 2.0, None, True, "Redis, one server", 0.5, 4.0),
    Figure("SIGKILL of the leader to the next acknowledged write", "s", 0.35, 0.4, True),
]


@pytest.fixture(autouse=True)
def _run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Run(ABOUT, FIGURES, {"waiting": "it ended with 1"}).write(tmp_path / "figures.json")
    monkeypatch.setattr(benchmarks, "FILE", tmp_path / "figures.json")


def test_the_table_has_every_figure_and_what_was_missed() -> None:
    rows = [line for line in benchmarks.table().splitlines() if line.startswith("| ")][1:]
    assert len(rows) == 1 + len(FIGURES)
    assert "| 9,000/s | etcd, session lock | 3,000/s | 3.00 | ≥ 3 |" in rows[1]
    assert "| 1.25 | ≤ 0.7, missed |" in rows[2]
    assert "| 0.35 s |  |  |  | ≤ 0.4 s |" in rows[4]
    assert "Not measured: waiting" in benchmarks.table()


def test_who_is_faster_has_the_longer_bar() -> None:
    drawn = ElementTree.fromstring(benchmarks.picture())
    bars = drawn.findall("{*}rect")
    assert [(bar.get("class"), int(bar.get("width", ""))) for bar in bars] == [("more", 73), ("less", 15), ("less", 92)]


def test_the_readme_takes_up_what_was_measured() -> None:
    text = benchmarks.readme()
    assert "on 2026-12-01" in text
    assert "| SIGKILL of the leader to the next acknowledged write | 0.35 s |" in text
    assert text.count("## ") == benchmarks.README.read_text().count("## ")


@pytest.mark.parametrize("part", PARTS)
def test_every_part_can_be_run(part: str) -> None:
    assert callable(importlib.import_module(f"ops.bench.parts.{part}").figures)
