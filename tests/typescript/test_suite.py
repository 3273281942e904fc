"""Run each test file of the TypeScript SDK as one test. The files in `test/slow` are in the slow tier."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from chaos.harness.node_sdk import PACKAGE

FOLDER = PACKAGE / "test"
FILES = sorted(path.relative_to(FOLDER) for path in FOLDER.rglob("*.test.js"))
# Below pytest's timeout, so that the output of a file that hangs is shown.
TIMEOUT_SECONDS = 280

assert FILES, f"no test files in {FOLDER}"


@pytest.mark.parametrize(
    "file",
    [pytest.param(file, id=str(file), marks=pytest.mark.slow if file.parts[0] == "slow" else ()) for file in FILES],
)
def test_file(file: Path, tmp_path: Path) -> None:
    environ = {name: value for name, value in os.environ.items() if not name.startswith("RUNSTATE_")}
    environ["RUNSTATE_TEST_PYTHON"] = sys.executable
    command = ["node", "--test", "--test-reporter=spec", FOLDER / file]
    # The output goes to a file, because a leaked child process would keep a pipe open.
    log = tmp_path / "output"
    with log.open("wb") as output:
        node = subprocess.Popen(
            command, cwd=PACKAGE, env=environ, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0
        )
    try:
        failure = f"failed with status {node.returncode}" if node.wait(TIMEOUT_SECONDS) else None
    except subprocess.TimeoutExpired:
        failure = f"did not finish in {TIMEOUT_SECONDS} seconds"
    finally:
        with suppress(ProcessLookupError):
            os.killpg(node.pid, signal.SIGKILL)
        node.wait()
    if failure:
        pytest.fail(f"{file} {failure}:\n{log.read_text(errors='replace')}", pytrace=False)
