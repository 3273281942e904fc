"""The alert rules are valid, fire only when they should, and each have an entry in the reference."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PROMETHEUS = ROOT / "ops/prometheus"

needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool is missing: apt-get install prometheus"
)


def promtool(*arguments: str | Path) -> None:
    ran = subprocess.run(["promtool", *arguments], capture_output=True, text=True, timeout=280)
    assert ran.returncode == 0, ran.stdout + ran.stderr


@needs_promtool
def test_prometheus_accepts_the_configuration_and_rules() -> None:
    promtool("check", "config", PROMETHEUS / "prometheus.yml", PROMETHEUS / "compose.yml")


@needs_promtool
def test_alerts_fire_only_in_their_conditions(tmp_path: Path) -> None:
    tests = tmp_path / "alerts.yml"
    cases = Path(__file__).with_name("alerts.yml").read_text()
    tests.write_text(cases.replace("RULES]", f"{PROMETHEUS / 'alerts.yml'}]"))
    promtool("test", "rules", tests)


@needs_promtool
def test_autoscaling_query_counts_workers_through_an_election_and_a_pause(tmp_path: Path) -> None:
    (query,) = re.findall(r"(?s)```promql\n(.*?)```", (ROOT / "ops/docs/reference/alerts.md").read_text())
    values = {  # every 15 seconds: node a leads, then none, then b, which pauses the queue
        "a": {"ready": "70x7 stale", "ready_paused": "0x7 stale", "leased": "32x7 stale"},
        "b": {"ready": "_x10 70x30", "ready_paused": "_x10 0x9 70x20", "leased": "_x10 32x9 0x20"},
    }
    series = [
        {"series": f'runstate_queue_{name}{{instance="{node}", queue="research"}}', "values": samples}
        for node, metrics in values.items()
        for name, samples in metrics.items()
    ]
    checks = [
        {"expr": query, "eval_time": at, "exp_samples": [{"labels": "{}", "value": workers}]}
        for at, workers in {"1m": 4, "2m15s": 4, "2m30s": 4, "7m": 0}.items()
    ]
    tests = tmp_path / "autoscaling.yml"
    tests.write_text(json.dumps({"tests": [{"interval": "15s", "input_series": series, "promql_expr_test": checks}]}))
    promtool("test", "rules", tests)


def test_reference_documents_exactly_the_defined_alerts() -> None:
    alerts = re.findall(r"- alert: (\w+)", (PROMETHEUS / "alerts.yml").read_text())
    page = (ROOT / "ops/docs/reference/alerts.md").read_text()
    assert alerts
    assert re.findall(r"^### (Runstate\w+)$", page, re.MULTILINE) == alerts
