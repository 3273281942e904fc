"""Run the SDK on every installed Python version from 3.10 on, with warnings as errors."""

import subprocess
from pathlib import Path

import pytest

from chaos.harness.cluster import Space
from tests.sdk.support.pythons import RELEASES, SDK, environment, found

LIFE = Path(__file__).with_name("programs") / "life.py"

pytestmark = pytest.mark.timeout(600)


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_sdk_runs_on_each_python_version(cluster_space: Space, release: str) -> None:
    interpreter = found(release)
    if interpreter is None:
        pytest.skip(f"there is no Python {release} on this machine")
    run_program(environment(interpreter, release), cluster_space)


def run_program(python: Path, space: Space) -> None:
    done = subprocess.run(
        [python, "-W", "error", "-X", "dev", LIFE],
        env={"PYTHONPATH": str(SDK), **space.environ()},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    # In this mode asyncio also logs slow callbacks, and on a busy machine any callback can be slow.
    said = [line for line in done.stderr.splitlines() if not line.startswith("Executing <")]
    assert (done.returncode, done.stdout, said) == (0, "well\n", [])
