"""Run the tests in `sdk/typescript/test`. Those in `test/slow` are in the slow tier.

To run one file: `node --test test/verbs/once.test.js`, in `sdk/typescript`.
"""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from chaos.harness.builds import NO_PUBLIC_CAS
from chaos.harness.node_sdk import PACKAGE

SLOW = sorted(PACKAGE.glob("test/slow/**/*.test.js"))
FAST = sorted(set(PACKAGE.glob("test/**/*.test.js")) - set(SLOW))
# The tests mostly wait, so several processes run at once.
PROCESSES = 4
# Below pytest's timeout, so that the output of a run that hangs is shown.
TIMEOUT_SECONDS = 280


def test_fast_files(tmp_path: Path) -> None:
    """Files share processes, because starting Node and its Python server costs more than most files' tests."""
    assert len(FAST) >= PROCESSES
    shards = [tmp_path / f"shard-{number}.mjs" for number in range(PROCESSES)]
    for number, shard in enumerate(shards):
        shard.write_text("".join(f'import "{file.as_uri()}";\n' for file in FAST[number::PROCESSES]))
    run(shards, tmp_path / "output")


@pytest.mark.slow
def test_slow_files(tmp_path: Path) -> None:
    assert SLOW
    run(SLOW, tmp_path / "output")


def run(files: list[Path], log: Path) -> None:
    environ = {name: value for name, value in os.environ.items() if not name.startswith("RUNSTATE_")}
    environ |= NO_PUBLIC_CAS | {"RUNSTATE_TEST_PYTHON": sys.executable}
    command = ["node", "--test", "--test-reporter=spec", f"--test-concurrency={PROCESSES}", *files]
    # The output goes to a file, because a leaked child process would keep a pipe open.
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
        pytest.fail(f"node --test {failure}:\n{log.read_text(errors='replace')}", pytrace=False)
