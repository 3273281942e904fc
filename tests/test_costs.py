"""The report with which `make test` ends."""

import subprocess
import sys
import time

import pytest

from tests.source_files import ROOT


@pytest.mark.slow
def test_run_over_budget_passes_with_a_warning_and_its_five_costliest_files(tmp_path):
    for number in range(7):
        (tmp_path / f"test_{number}.py").write_text("def test_it(): pass")
    (tmp_path / "conftest.py").write_text(
        "def pytest_report_teststatus(report): report.duration = int(report.nodeid[5])"  # for each of three phases
    )
    options = ["--disable-plugin-autoload", "-p", "tests.costs", f"--since={int(time.time()) - 600}", "--budget=300"]
    command = [sys.executable, "-m", "pytest", *options, f"--rootdir={tmp_path}", tmp_path]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout

    *files, duration, warning = output.splitlines()[-7:]
    assert [line.split() for line in files] == [[str(3 * number), f"test_{number}.py"] for number in (6, 5, 4, 3, 2)]
    assert duration.startswith("Duration without installation: 10:")
    assert warning.startswith("WARNING: over the budget of 5:00")
