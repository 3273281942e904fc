"""The published tables, the chart and the README's summary match the measured figures."""

from pathlib import Path
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from ops.bench.framework.figures import Figure, Peer
from ops.bench.framework.paths import PUBLISHED
from ops.bench.llm import results as llm
from ops.bench.parts import PARTS
from ops.docgen import benchmarks
from tests.bench.support import result

CLAIMS = [
    Figure("Claims", "/s", [8_000, 9_000, 9_900], [Peer("etcd", [4_000, 3_000, 3_000])], headline=True),
    Figure("Latency", "ms", [2.0], [Peer("etcd", [1.6]), Peer("Redis", [0.5])], headline=True),
    Figure("CPU", "µs", [400, 400, 400], [Peer("etcd", [380, 800, 900])]),
]
FAILOVER = [Figure("Failover", "s", [0.6, 0.763, 1.1])]


@pytest.fixture(autouse=True)
def figures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(benchmarks, "PUBLISHED", tmp_path)
    result("claims", CLAIMS).publish(tmp_path)
    result("failover", FAILOVER, date="2026-12-09T10:00:00Z", commit="def5678").publish(tmp_path)
    return tmp_path


def section(title: str) -> str:
    return benchmarks.page("benchmarks").partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def test_a_table_shows_ranges_and_calls_a_small_or_inconsistent_difference_a_tie() -> None:
    assert [line for line in section("Claims").splitlines() if line.startswith("|")][2:] == [
        "| Claims | 9,000/s (8,000–9,900) | etcd | 3,000/s (3,000–4,000) | 3 (2–3.3) | better |",
        "| Latency | 2 ms | etcd | 1.6 ms | 1.25 | tie |",
        "|  |  | Redis | 0.5 ms | 4 | worse |",
        "| CPU | 400 µs | etcd | 800 µs (380–900) | 0.5 (0.444–1.05) | tie |",
    ]


def test_figures_without_a_peer_have_their_own_table(figures: Path) -> None:
    result("claims", [*FAILOVER, CLAIMS[0]]).publish(figures)
    assert "| better |\n\n| Measurement | runstate |\n| --- | --- |\n| Failover | 0.763 s (0.6–1.1) |\n" in section(
        "Claims"
    )


def test_the_steps_of_streams_stay_in_the_data_file(figures: Path) -> None:
    result("streams", [Figure("Answers", "", [200]), Figure("p99", "ms", [718], step="200")]).publish(figures)
    assert "| Answers | 200 |" in section("Streams")
    assert "718" not in section("Streams")


def test_steps_have_their_own_table_with_a_row_each(figures: Path) -> None:
    steps = [
        Figure("CPU", "%", [30], step="Idle"),
        *(Figure("CPU", "%", [60], step="80/s"), Figure("p99", "ms", [250], step="80/s")),
        *(Figure("CPU", "%", [95], step="160/s"), Figure("p99", "ms", [900], step="160/s")),
    ]
    result("agents", [Figure("Calls", "/s", [80]), *steps]).publish(figures)
    assert (
        "| Measurement | runstate |\n| --- | --- |\n| Calls | 80/s |\n\n"
        "| Load | CPU | p99 |\n| --- | --- | --- |\n"
        "| Idle | 30% |  |\n| 80/s | 60% | 250 ms |\n| 160/s | 95% | 900 ms |\n"
    ) in benchmarks.page("capacity")


def test_each_part_states_its_own_date_commit_drift_and_versions() -> None:
    claims = " ".join(section("Claims").split())
    assert "2026-12-01 at `abc1234`" in claims
    assert "Control: 1.1 ms, with a drift of 1.10. Versions: etcd 3.4.23." in claims
    assert "2026-12-09 at `def5678`" in section("Failover")


def test_the_pages_are_generated_before_anything_is_published(figures: Path) -> None:
    for file in figures.iterdir():
        file.unlink()
    pages = benchmarks.page("benchmarks") + benchmarks.page("capacity")
    assert pages.count("No figures are published yet.") == len([*PARTS, "llm"])
    assert "No figures are published yet." in benchmarks.readme()
    assert ElementTree.fromstring(benchmarks.chart()).findall("{*}rect") == []


def test_the_chart_points_right_where_runstate_is_faster() -> None:
    bars = ElementTree.fromstring(benchmarks.chart()).findall("{*}rect")
    assert [(bar.get("class"), int(bar.get("width", ""))) for bar in bars] == [("more", 73), ("less", 15), ("less", 92)]


def test_the_readme_shows_the_headlines_of_its_parts_beside_the_best_peer(figures: Path) -> None:
    answers = Figure("Answers", "", [200], [Peer("weak", [50]), Peer("strong", [300])], headline=True, is_capacity=True)
    result("turns", CLAIMS[1:]).publish(figures)
    result("streams", [answers]).publish(figures)
    result("agents", [Figure("Agents", "", [5_040], headline=True)]).publish(figures)
    text = benchmarks.readme()
    assert (
        "--- |\n| Latency | 2 ms | Redis: 0.5 ms |\n| Answers | 200 | strong: 300 |\n| Agents | 5,000 |  |\n\n" in text
    )
    assert "an empty decorated function, and not a model" in " ".join(text.split())
    assert text.count("## ") == benchmarks.README.read_text().count("## ")


def test_the_readme_describes_only_its_own_figures(figures: Path) -> None:
    result("turns", CLAIMS).publish(figures)
    result("streams", CLAIMS, python="3.11.7 (main)").publish(figures)
    result("agents", [Figure("Memory", "kB", [24])], processor="Xeon").publish(figures)
    note = "Measured with Python 3.11 on 2 cores (EPYC), which runstate's three nodes shared with all clients."
    assert f"\n{note}\n" in benchmarks.readme()


def test_the_llm_table_has_its_own_date_and_no_targets(figures: Path) -> None:
    recorded = llm.Results.read(PUBLISHED / llm.FILE_NAME)
    metered = replace(recorded.metered, traffic=replace(recorded.metered.traffic, completed=7))
    about = replace(recorded.about, date="2026-11-05T10:00:00Z")
    replace(recorded, about=about, metered=metered).write(figures / llm.FILE_NAME)
    assert "Measured on 2026-11-05" in section("LLM metering")
    assert f"| Calls completed | 7 of 800 | {recorded.uncoordinated.completed} of 800 |\n" in section("LLM metering")
