"""Unpack the baseline build, which every later build must stay compatible with.

`tests/compatible-since` names its commit. Its files run with this environment's packages.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from chaos.harness.builds import baseline_commit, unpack_baseline

ROOT = Path(__file__).resolve().parents[1]
BASELINE = baseline_commit()


def unpack(folder: Path) -> Path:
    """Extract the baseline into the folder and return it. Skips the test if the git history is not available."""
    if not (ROOT / ".git").exists():
        pytest.skip("this is not a git clone, so the baseline build is not available")
    missing = _git("cat-file", "-e", BASELINE).returncode
    if missing and _git("rev-parse", "--is-shallow-repository").stdout.strip() == b"true":
        pytest.skip("this clone is shallow: run `git fetch --unshallow` to get the baseline build")
    return unpack_baseline(folder)


def _git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)
