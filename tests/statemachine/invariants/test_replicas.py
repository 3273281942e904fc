"""Replicas of one log are equal across different hash seeds and after injected internal errors."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from base64 import b64encode
from pathlib import Path

import pytest

from tests.statemachine.invariants.test_properties import happen
from tests.statemachine.support.driver import SingleDriver
from tests.statemachine.support.faults import FaultyDriver
from tests.statemachine.support.script import Script
from tests.statemachine.test_scripts import SCRIPTS

ROOT = Path(__file__).resolve().parents[3]


def replayed(logs: list[list[bytes]], hash_seed: int) -> list[str]:
    """Replay the logs in a process with the given hash seed, and return their digests."""
    run = subprocess.run(
        [sys.executable, "-m", "tests.statemachine.replay"],
        input=b"\n\n".join(b"\n".join(b64encode(data) for data in log) for log in logs),
        env={**os.environ, "PYTHONHASHSEED": str(hash_seed)},
        cwd=ROOT,
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert run.returncode == 0, run.stderr.decode()
    return run.stdout.decode().splitlines()


@pytest.mark.slow
def test_state_does_not_depend_on_the_hash_seed() -> None:
    logs = [log_of(path) for path in SCRIPTS]
    logs += [[data for _, data in happen(seed, steps=60).log] for seed in range(5)]
    assert replayed(logs, 1) == replayed(logs, 2)


def log_of(path: Path) -> list[bytes]:
    """Return the log that a golden script produces."""
    script = Script(SingleDriver())
    script.run(path.read_text(encoding="utf-8"))
    return [data for _, data in script.driver.log]


@pytest.mark.slow
@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_injected_internal_errors_do_not_change_script_output(path: Path) -> None:
    expected = path.read_text(encoding="utf-8")
    found = Script(FaultyDriver()).run(expected)
    # Each entry appears twice, and its index also seeds the randomness.
    index = re.compile(r'(logIndex|checkpoint|delayMs|againMs)="?\d+')
    assert index.sub("", found) == index.sub("", expected)
