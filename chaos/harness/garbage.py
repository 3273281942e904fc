"""Find the objects that a node keeps only because it runs no full garbage collection."""

import json
import os
import signal
from collections import Counter
from pathlib import Path

from chaos.harness.builds import tree_environ
from chaos.harness.waiting import eventually


def probe_environ(reports: Path) -> dict[str, str]:
    """Return the environment variables that a node needs for `collect_garbage`."""
    paths = (tree_environ()["PYTHONPATH"], str(Path(__file__).with_name("garbage_probe")))
    return {"PYTHONPATH": os.pathsep.join(paths), "GARBAGE_REPORTS": str(reports)}


def collect_garbage(pid: int, reports: Path) -> Counter[str]:
    """Make a node run a full collection, and count the freed objects by type. Frames are counted by function."""
    report = reports / f"{pid}.json"
    report.unlink(missing_ok=True)
    os.kill(pid, signal.SIGUSR1)
    eventually(report.exists, within_seconds=60, what=f"the garbage report of process {pid}")
    return Counter(json.loads(report.read_text()))
