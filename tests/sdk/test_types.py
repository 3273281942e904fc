"""Type checkers infer the SDK's types on the oldest and newest supported Python versions."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.sdk.support.pythons import RELEASES, SDK

pytestmark = pytest.mark.slow

TYPED = Path(__file__).with_name("programs") / "typed.py"


@pytest.mark.parametrize("release", RELEASES)
def test_sdk_passes_strict_type_checking(tmp_path: Path, release: str) -> None:
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--no-error-summary",
        "--config-file",
        "",
        "--cache-dir",
        os.devnull,
    ]
    done = subprocess.run(
        [*command, "--python-version", release, TYPED, SDK / "runstate"],
        env={"MYPYPATH": str(SDK), "PATH": ""},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.stdout, done.stderr) == ("", "")
