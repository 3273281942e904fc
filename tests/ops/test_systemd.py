"""The unit in `ops/systemd` is valid and sandboxed. `test_dockerfile.py` runs a node under it."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.ops.booted import SYSTEMD

FOLDER = Path(__file__).resolve().parents[2] / "ops" / "systemd"
UNIT = FOLDER / "runstate.service"
NODE = "/opt/runstate/bin/runstate"
EXPOSURE_MAX = 1.5  # out of 10; few of Debian's own services score below 8

pytestmark = needs_systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None or not SYSTEMD.exists(),
    reason="systemd is missing: apt-get install systemd",
)


def test_the_unit_is_valid(tmp_path: Path) -> None:
    there = tmp_path / UNIT.name  # a copy with an existing executable, because `verify` checks for it
    there.write_text(UNIT.read_text().replace(NODE, "/bin/true"))
    ran = subprocess.run(["systemd-analyze", "verify", str(there)], capture_output=True, text=True, check=False)
    assert UNIT.name not in ran.stderr, ran.stderr


def test_unit_has_a_low_exposure_score() -> None:
    command = ["systemd-analyze", "security", "--offline=true", "--no-pager", str(UNIT)]
    said = subprocess.run(command, capture_output=True, text=True, check=False, env={"LC_ALL": "C.UTF-8"}).stdout
    found = re.search(r"Overall exposure level for \S+: ([\d.]+)", said)
    assert found is not None, said
    assert float(found[1]) <= EXPOSURE_MAX, said
