"""The alert rules are valid, fire only when they should, and each have an entry in the reference."""

from __future__ import annotations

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


def test_reference_documents_exactly_the_defined_alerts() -> None:
    alerts = re.findall(r"- alert: (\w+)", (PROMETHEUS / "alerts.yml").read_text())
    page = (ROOT / "ops/docs/reference/alerts.md").read_text()
    assert alerts
    assert re.findall(r"^### (Runstate\w+)$", page, re.MULTILINE) == alerts
