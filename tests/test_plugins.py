"""The pytest options that select, pause and audit the tests."""

import subprocess
import sys

import pytest

from tests.source_files import ROOT

pytestmark = pytest.mark.slow

SKIPPED = "import pytest\ndef test_it(): pytest.skip({!r})"
SLOW = "import pytest\n@pytest.mark.slow\ndef test_slow(): pass\ndef test_fast(): pass"
PAUSED = """
import time, pytest

def test_racy():
    previous = time.monotonic()
    while True:
        time.sleep(0.01)
        now = time.monotonic()
        assert now - previous < 4.9
        previous = now

@pytest.mark.real_time("an example")
def test_exempt():
    time.sleep(0.5)
"""


def run_pytest(folder, files, *options):
    for name, source in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(source)
    command = [sys.executable, "-m", "pytest", f"--rootdir={folder}", "-pno:langsmith_plugin", *options, folder]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("source", "status"),
    [
        (SKIPPED.format("only `make test-frameworks` installs this framework"), 0),
        (SKIPPED.format("no Chromium here"), 1),
        ("import pytest\npytest.importorskip('absent')", 1),
    ],
    ids=["listed", "another reason", "whole file"],
)
def test_only_an_unlisted_skip_fails_a_strict_run(tmp_path, source, status):
    name = "tests/frameworks/test_adoption.py"
    files = {name: source, "test_other.py": "def test_it(): pass"}
    done = run_pytest(tmp_path, files, "-ptests.skips", "--strict-skips", "-n1")
    assert done.returncode == status, done.stdout
    assert (f"  {name}" in done.stdout) == bool(status)


def test_commit_tier_selects_the_listed_slow_tests_and_imports_no_other_file(tmp_path):
    files = dict.fromkeys(
        ["tests/api/cli/core/test_a.py", "tests/sdk/test_pythons.py", "tests/console/test_b.py"], SLOW
    )
    files |= dict.fromkeys(["tests/console/conftest.py", "tests/api/cli/test_demo.py"], "import absent")
    done = run_pytest(tmp_path, files, "-ptests.tiers", "--tier=commit", "--collect-only", "-q")
    assert [line for line in done.stdout.splitlines() if "::" in line] == ["tests/api/cli/core/test_a.py::test_slow"]
    assert "ERROR" not in done.stdout


def test_pause_fails_a_racy_test_and_spares_an_exempt_one(tmp_path):
    done = run_pytest(tmp_path, {"test_paused.py": PAUSED}, "-ptests.pauses", "--pauses=0.2", "-rA")
    failures, _, passes = done.stdout.partition("= PASSES =")
    assert "paused process" in failures
    assert "paused process" not in passes
    assert "1 failed, 1 passed" in passes
