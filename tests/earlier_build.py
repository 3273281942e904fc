"""The source trees of the baselines: the released builds that every later build must stay compatible with.

`tests/compatible-since` lists their feature levels and commits. Their files run with this environment's packages.
"""

from __future__ import annotations

import fcntl
import shutil
import subprocess
from pathlib import Path

import pytest

from chaos.harness.builds import ROOT, baseline_commit, baseline_commits, unpack_baseline
from runstate_statemachine.schema.log_entry import LOWEST_SERVED_LEVEL

RELEASED_LEVELS = sorted(baseline_commits())
LAST_LEVEL = RELEASED_LEVELS[-1]
# The releases whose nodes can run beside this build.
ROLLING_LEVELS = [level for level in RELEASED_LEVELS if level >= LOWEST_SERVED_LEVEL]
TREES = ROOT / "build/baselines"


def baseline_id(level: int) -> str:
    """Name a baseline in a test's ID."""
    return baseline_commit(level)[:8]


def baseline_tree(level: int) -> Path:
    """Return the tree of the build that released a feature level. Skips the test if the git history is not available.

    All tests share the tree and its bytecode, so they must not change it.
    """
    commit = baseline_commit(level)
    if not (ROOT / ".git").exists():
        pytest.skip("this is not a git clone, so the baseline build is not available")
    missing = _git("cat-file", "-e", commit).returncode
    if missing and _git("rev-parse", "--is-shallow-repository").stdout.strip() == b"true":
        pytest.skip("this clone is shallow: run `git fetch --unshallow` to get the baseline build")
    TREES.mkdir(parents=True, exist_ok=True)
    tree, partial = TREES / commit, TREES / "partial"
    with (TREES / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not tree.exists():
            shutil.rmtree(partial, ignore_errors=True)
            unpack_baseline(partial, level).rename(tree)
    return tree


def _git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)
