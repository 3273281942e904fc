"""Run the state machine of a source tree, which may be a baseline, in a separate process."""

from __future__ import annotations

import subprocess
import sys
from base64 import b64decode, b64encode
from collections.abc import Mapping
from pathlib import Path

from chaos.harness.builds import tree_environ
from tests.statemachine.compatibility.logs import abridge

REPLAY = str(Path(__file__).parents[1] / "replay.py")
SEEDS_PER_LEVEL = 3


def run(tree: Path, *arguments: str, data: bytes = b"") -> bytes:
    """Run Python with the packages of the build in this folder, and return its output."""
    ran = subprocess.run(
        [sys.executable, "-P", *arguments],
        input=data,
        env=tree_environ(tree),
        cwd=tree,
        capture_output=True,
        timeout=600,  # beside the slow tests, a process can get less than a sixth of a core
        check=False,
    )
    assert ran.returncode == 0, (ran.stdout[-2_000:] + ran.stderr).decode()
    return ran.stdout


def replay_in(tree: Path, logs: Mapping[str, list[bytes]]) -> dict[str, list[str]]:
    """Return a build's abridged digests of each log."""
    data = b"\n\n".join(b"\n".join(map(b64encode, log)) for log in logs.values())
    lines = run(tree, REPLAY, data=data).decode().splitlines()
    return {name: list(abridge(line.split())) for name, line in zip(logs, lines, strict=True)}


def random_logs_of(tree: Path, level: int) -> dict[str, list[bytes]]:
    """Return the random logs that a build proposes at a level."""
    seeds = [str(level + 2 * number) for number in range(SEEDS_PER_LEVEL)]
    logs = run(tree, "-m", "tests.statemachine.random_logs", str(level), *seeds).split(b"\n\n")
    return {f"seed {seed}": [*map(b64decode, log.split())] for seed, log in zip(seeds, logs, strict=True)}
