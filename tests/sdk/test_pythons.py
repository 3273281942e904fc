"""The client on every Python release from 3.10 on that this machine has, with warnings as errors."""

import subprocess
from pathlib import Path

import pytest

from tests.integration.cluster import Space
from tests.sdk.pythons import RELEASES, SDK, environment, found

LIFE = Path(__file__).with_name("programs") / "life.py"

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.parametrize("release", RELEASES)
def test_the_client_runs(shared_space: Space, release: str) -> None:
    interpreter = found(release)
    if interpreter is None:
        pytest.skip(f"there is no Python {release} on this machine")
    done = subprocess.run(
        [environment(interpreter, release), "-W", "error", "-X", "dev", LIFE],
        env={"PYTHONPATH": str(SDK), **shared_space.environ()},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    # In this mode asyncio also tells of every step that took long, which a busy machine makes of any.
    said = [line for line in done.stderr.splitlines() if not line.startswith("Executing <")]
    assert (done.returncode, done.stdout, said) == (0, "well\n", [])
