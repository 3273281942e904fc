"""The report has correct numbers, a well-formed timeline and escaped violation text."""

import json
from pathlib import Path
from xml.etree import ElementTree

from chaos.checks.verdicts import Verdict, run_check
from chaos.harness.load.record import Request
from chaos.history import History, Observation
from chaos.report import summary, timeline_svg, write_report
from chaos.run import InjectedFault, Outcome, Plan
from chaos.testbed.leadership import RoleSample

SECOND = 10**9


def request(began: float, ended: float) -> Request:
    return Request(
        client="c",
        kind="claim.acquire",
        url="http://n1",
        method="POST",
        path="/",
        began_ns=int(began * SECOND),
        ended_ns=int(ended * SECOND),
        status=201,
    )


def outcome(*verdicts: Verdict) -> Outcome:
    return Outcome(
        Plan(7, 60, ["leader killed"], "lose-a-wake"),
        began_ns=10 * SECOND,
        healed_ns=13 * SECOND,
        ended_ns=15 * SECOND,
        faults=[InjectedFault("leader killed", 11 * SECOND, 12 * SECOND)],
        verdicts=list(verdicts),
        requests=[request(10, 10.1), request(10, 10.5), request(11, 12.5)],
        history=History([Observation(11 * SECOND, "w1", "round.ended", {"began_ns": 10 * SECOND, "trouble": ""})]),
        leadership={
            "n1": [RoleSample(at * SECOND, state) for at, state in ((10, "leads"), (11, "silent"), (12, "silent"))]
        },
    )


def test_summary_reports_faults_throughput_and_leadership() -> None:
    facts = summary(outcome(Verdict("all is well", [])))
    assert facts["held"]
    assert facts["command"] == 'python -m chaos --seed 7 --seconds 60 --faults "leader killed" --bug lose-a-wake'
    assert facts["faults"] == [{"name": "leader killed", "from": 1.0, "to": 2.0}]
    assert [one["answers"] for one in facts["by_second"]] == [2, 0, 1, 0, 0, 0]
    assert facts["by_second"][0]["slowest_ms"] == 500
    assert [(one["state"], one["to"]) for one in facts["leadership"]["n1"]] == [("leads", 1.0), ("silent", 2.0)]


def test_timeline_is_well_formed_and_violations_are_escaped(tmp_path: Path) -> None:
    broken = outcome(Verdict("all is well", ["<script>alert(1)</script>"]))
    ElementTree.fromstring(timeline_svg(summary(broken)))
    page = write_report(broken, tmp_path).read_text()
    assert "a check failed" in page
    assert "<script>" not in page
    assert json.loads((tmp_path / "report.json").read_text())["held"] is False


def test_html_and_json_reports_list_skipped_workers(tmp_path: Path) -> None:
    without_node = outcome(Verdict("all is well", []))
    without_node.skipped.append("the Node worker: node is not on PATH")
    assert "Skipped the Node worker: node is not on PATH" in write_report(without_node, tmp_path).read_text()
    facts = json.loads((tmp_path / "report.json").read_text())
    assert (facts["held"], facts["skipped"]) == (True, without_node.skipped)


def test_verdict_collects_violations_and_exceptions() -> None:
    def fails() -> None:
        raise AssertionError("two owners")

    assert run_check("p", lambda: None).passed
    assert not run_check("p", lambda: [str(1 // 0)]).passed
    assert run_check("p", lambda: ["a"]).violations == ["a"]
    assert run_check("p", fails).violations == ["two owners"]
    assert len(run_check("p", lambda: map(str, range(100))).violations) == 21
