"""The Makefile refuses a Python on which the installation would fail."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.source_files import ROOT, read

PRETENDING_PYTHON = """#!/bin/sh
case $1 in
    --version) echo Python 3.{minor}.1 ;;
    -c) exec '{python}' -c "import sys; sys.version_info = (3, {minor}, 1); $2" ;;
    -m) mkdir "$3" ;;
esac
"""


@pytest.mark.parametrize(("minor", "supported"), [(14, False), (15, True), (16, True)])
def test_only_a_supported_python_gets_an_environment(tmp_path: Path, minor: int, supported: bool) -> None:
    python, venv = tmp_path / "python", tmp_path / "venv"
    python.write_text(PRETENDING_PYTHON.format(minor=minor, python=sys.executable))
    python.chmod(0o755)
    command = ["make", f"{venv}/.made", f"PYTHON={python}", f"VENV={venv}"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert (done.returncode == 0, venv.exists()) == (supported, supported)
    assert (f"is Python 3.{minor}.1, but the server needs Python 3.15 or newer" in done.stdout) != supported


def test_environment_of_an_earlier_release_is_refused(tmp_path):
    python = tmp_path / "bin/python"
    python.parent.mkdir()
    python.write_text(PRETENDING_PYTHON.format(minor=11, python=sys.executable))
    python.chmod(0o755)
    (tmp_path / ".made").touch()
    os.utime(tmp_path / ".made", (0, 0))
    command = ["make", f"{tmp_path}/.made", f"PYTHON={sys.executable}", f"VENV={tmp_path}"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode != 0
    assert "has an older Python than the server needs. Delete it" in done.stdout


@pytest.mark.parametrize("file", ["Makefile", ".ci/run"])
def test_ci_chooses_a_python_that_the_makefile_accepts(file: str) -> None:
    assert "sys.exit(sys.version_info < (3, 15))" in read(Path(file))
