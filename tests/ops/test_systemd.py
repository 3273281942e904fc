"""The unit in `ops/systemd`: valid, tight, and a node lives well in it."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.integration.blocks import PortBlock
from tests.integration.waiting import eventually
from tests.ops.booted import SYSTEMD, Booted
from tests.ops.built import Image

FOLDER = Path(__file__).resolve().parents[2] / "ops" / "systemd"
UNIT = FOLDER / "runstate.service"
NODE = "/opt/runstate/bin/runstate"
EXPOSURE_MAX = 1.5  # of 10; of Debian's own services, few are below 8

pytestmark = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None or not SYSTEMD.exists(),
    reason="systemd is missing: apt-get install systemd",
)


def test_the_unit_is_valid(tmp_path: Path) -> None:
    there = tmp_path / UNIT.name  # where its program is, for this is looked at too
    there.write_text(UNIT.read_text().replace(NODE, "/bin/true"))
    ran = subprocess.run(["systemd-analyze", "verify", str(there)], capture_output=True, text=True, check=False)
    assert UNIT.name not in ran.stderr, ran.stderr


def test_it_is_given_little() -> None:
    command = ["systemd-analyze", "security", "--offline=true", "--no-pager", str(UNIT)]
    said = subprocess.run(command, capture_output=True, text=True, check=False, env={"LC_ALL": "C.UTF-8"}).stdout
    found = re.search(r"Overall exposure level for \S+: ([\d.]+)", said)
    assert found is not None, said
    assert float(found[1]) <= EXPOSURE_MAX, said


@pytest.fixture
def machine(image: Image) -> Iterator[Booted]:
    with PortBlock() as block:
        # As the guide says, from where the program is there.
        _, script = (FOLDER.parent / "DEPLOYING.md").read_text(encoding="utf-8").split("install --no-deps .\n", 1)
        options = f'id = "n1"\nlisten = "127.0.0.1:{block.ports[0]}"\ndata = "/var/lib/runstate/data"\n'
        marks = "disk_low_mib = 64\ndisk_ballast_mib = 32\ndisk_stop_mib = 16\nballast_size_mib = 8\n"
        image.as_root("rm", "-rf", "/var/lib/runstate")  # what it keeps as a container, which is another user's
        with closing(Booted(image, "runstate", FOLDER, script.partition("```")[0])) as booted:
            image.write("/etc/runstate/node.toml", f'{options}{marks}[peers]\nn1 = "127.0.0.1:{block.ports[1]}"\n')
            image.as_root("chgrp", "runstate", "/etc/runstate/node.toml")
            image.as_root("chmod", "640", "/etc/runstate/node.toml")
            yield booted


@pytest.mark.timeout(600)
def test_a_node_serves_reloads_comes_back_and_stops_within_its_bounds(machine: Booted) -> None:
    def ready() -> None:
        assert machine.run(f"{NODE} node probe --ready --wait 60 --config /etc/runstate/node.toml") == "", (
            machine.said()
        )

    machine.run("systemctl start runstate")
    assert machine.run(f"{NODE} bootstrap --config /etc/runstate/node.toml").startswith("cluster "), machine.said()
    ready()

    machine.run("sed -i '1i log_format = \"json\"' /etc/runstate/node.toml; systemctl reload runstate")
    eventually(lambda: "log_format json" in machine.said(), within_seconds=30, what=machine.said)

    first = machine.property("MainPID")
    machine.run(f"kill -9 {first}")
    eventually(lambda: machine.property("MainPID") not in ("0", first), within_seconds=30, what=machine.said)
    ready()

    machine.run("systemctl stop runstate")
    assert (machine.property("Result"), machine.property("ExecMainStatus")) == ("success", "0"), machine.said()

    machine.run("sed -i '1i heartbeat_ms = 0' /etc/runstate/node.toml; systemctl start runstate")
    # Which it would not be if it were to start again.
    eventually(lambda: machine.property("ActiveState") == "failed", within_seconds=30, what=machine.said)
