"""The report with which `make test` ends."""

import subprocess
import sys
import time

import pytest

from tests.source_files import ROOT

BURN = "import time\nwhile time.process_time() < 1.2: pass\nprint(flush=True)\ninput()"
FILES = {
    "waited_for": "subprocess.run(BURN, input=b'\\n')",
    "still_running": "RUNNING.append(subprocess.Popen(BURN, stdin=-1, stdout=-1)); RUNNING[0].stdout.readline()",
    "sleeping": "time.sleep(1.2)",
}


@pytest.mark.slow
def test_run_over_budget_passes_with_a_warning_and_the_cpu_time_of_files_and_their_children(tmp_path):
    for name, body in FILES.items():
        head = f"import subprocess, time\nBURN, RUNNING = {[sys.executable, '-c', BURN]!r}, []"
        (tmp_path / f"test_{name}.py").write_text(f"{head}\ndef test_it(): {body}")
    plugins = ["--disable-plugin-autoload", "-p", "xdist.plugin", "-n", "1", "-p", "tests.costs"]
    options = [f"--since={int(time.time()) - 600}", "--budget=300", f"--rootdir={tmp_path}"]
    command = [sys.executable, "-m", "pytest", *plugins, *options, tmp_path]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout

    *files, total, duration, warning = output.splitlines()[-7:]
    seconds = {name: cost for cost, name in map(str.split, files) if name != "(collection)"}
    assert seconds == {"test_waited_for.py": "1", "test_still_running.py": "1", "test_sleeping.py": "0"}
    assert total.startswith("CPU time of the tests: 0:0")
    assert duration.startswith("Duration without installation: 10:")
    assert warning.startswith("WARNING: over the budget of 5:00")
