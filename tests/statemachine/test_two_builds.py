"""This build and the baseline reach the same state from the same log, whichever of them generated it.

Otherwise nodes would diverge and stop during a rolling upgrade. A failure reports the first entry on which they differ.
"""

from __future__ import annotations

import subprocess
import sys
from base64 import b64decode
from pathlib import Path

import pytest

from chaos.harness.builds import ROOT, tree_environ
from runstate_statemachine.schema.log_entry import decode_entry, decode_operation
from tests.earlier_build import unpack

pytestmark = pytest.mark.slow

WHAT_TO_DO = "Put the change behind a feature level (statemachine/DESIGN.md, Changing what apply does)"
SEEDS = ("1", "2", "3", "4", "5", "6")
RANDOM_LOGS = ("-m", "tests.statemachine.random_logs")
REPLAY = str(Path(__file__).with_name("replay.py"))
# Runs in the baseline, so it uses the module names of that build.
SCRIPT_LOGS = r"""
import base64, pathlib, sys
from tests.statemachine.script import Driver, Script

logs = []
for path in sys.argv[1:]:
    driver = Driver(checked=False, reload_every=1_000)
    Script(driver).run(pathlib.Path(path).read_text(encoding="utf-8"))
    logs.append(b"\n".join(base64.b64encode(data) for _, data in driver.log))
sys.stdout.buffer.write(b"\n\n".join(logs))
"""


@pytest.fixture(scope="module")
def earlier(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(tmp_path_factory.mktemp("earlier"))


def run(tree: Path, *arguments: str, data: bytes = b"") -> bytes:
    """Run Python with the packages of the build in this folder, and return its output."""
    ran = subprocess.run(
        [sys.executable, "-P", *arguments],
        input=data,
        env=tree_environ(tree),
        cwd=tree,
        capture_output=True,
        timeout=200,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr.decode()
    return ran.stdout


def level_of(tree: Path) -> str:
    program = "from statemachine.entry import FEATURE_LEVEL; print(FEATURE_LEVEL)"
    asked = subprocess.run([sys.executable, "-c", program], env=tree_environ(tree), cwd=tree, capture_output=True)
    return asked.stdout.decode().strip()


@pytest.mark.parametrize("proposed_by", ["the earlier build", "this build"])
def test_two_builds_come_to_the_same_state(earlier: Path, proposed_by: str) -> None:
    logs = run(earlier if proposed_by == "the earlier build" else ROOT, *RANDOM_LOGS, level_of(earlier), *SEEDS)
    compare(earlier, logs, len(SEEDS))


def test_golden_scripts_of_the_baseline_replay_to_the_same_state(earlier: Path) -> None:
    scripts = sorted(map(str, earlier.glob("tests/statemachine/scripts/*.txt")))
    compare(earlier, run(earlier, "-c", SCRIPT_LOGS, *scripts), len(scripts))


def test_each_side_of_the_comparison_runs_its_own_build(earlier: Path) -> None:
    for tree in (earlier, ROOT):
        assert Path(run(tree, REPLAY, "--source").decode().strip()).is_relative_to(tree)


def compare(earlier: Path, logs: bytes, count: int) -> None:
    there, here = (run(tree, REPLAY, data=logs).splitlines() for tree in (earlier, ROOT))
    assert len(here) == count
    for log, theirs, ours in zip(logs.split(b"\n\n"), there, here, strict=True):
        if theirs != ours:
            pytest.fail(f"{first_difference(earlier, log.splitlines())}. {WHAT_TO_DO}")


def first_difference(earlier: Path, log: list[bytes]) -> str:
    """Return the operations of the first entry after which the builds' digests differ."""
    agreed, apart = 0, len(log)
    while apart - agreed > 1:
        middle = (agreed + apart) // 2
        theirs, ours = (run(tree, REPLAY, data=b"\n".join(log[:middle])) for tree in (earlier, ROOT))
        agreed, apart = (middle, apart) if theirs == ours else (agreed, middle)
    operations = [decode_operation(data) for data in decode_entry(b64decode(log[apart - 1])).operations]
    said = ", ".join(f"{one.name} {one.arguments.decode(errors='replace')}" for one in operations)
    return f"the builds differ after entry {apart}, of {said or 'nothing but what was due'}"
