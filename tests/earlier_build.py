"""Unpack the baseline build, which every later build must stay compatible with.

`tests/compatible-since` names its commit. Its files run with this environment's packages.
"""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
BASELINE = (ROOT / "tests/compatible-since").read_text().strip()


def unpack(folder: Path) -> Path:
    """Extract the baseline into the folder and return it. Skips the test if the git history is not available."""
    if not (ROOT / ".git").exists():
        pytest.skip("this is not a git clone, so the baseline build is not available")
    archive = _git("archive", BASELINE)
    if archive.returncode and _git("rev-parse", "--is-shallow-repository").stdout.strip() == b"true":
        pytest.skip("this clone is shallow: run `git fetch --unshallow` to get the baseline build")
    assert archive.returncode == 0, archive.stderr.decode()
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.4 added it
        files.extractall(folder)
    return folder


def _git(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)
