"""Run the tests in `sdk/typescript/test`. Those in `test/slow` and `SLOW_FOLDERS` are in the slow tier.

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

OWN_PROCESS = sorted(PACKAGE.glob("test/slow/**/*.test.js"))
# The other files share processes, because starting Node and its Python server costs more than most files' tests.
SHARED = sorted(set(PACKAGE.glob("test/**/*.test.js")) - set(OWN_PROCESS))
SLOW_FOLDERS = {"queues", "runs", "transport"}
# The tests mostly wait, so several processes run at once.
PROCESSES = 4
SHARDS = 2
# Below pytest's timeout, so that the output of a run that hangs is shown.
TIMEOUT_SECONDS = 280


def test_fast_folders(tmp_path: Path) -> None:
    run_shards([file for file in SHARED if file.parent.name not in SLOW_FOLDERS], tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("folder", sorted(SLOW_FOLDERS))
def test_slow_folder(tmp_path: Path, folder: str) -> None:
    run_shards([file for file in SHARED if file.parent.name == folder], tmp_path)


@pytest.mark.slow
def test_files_with_their_own_process(tmp_path: Path) -> None:
    assert OWN_PROCESS
    run(OWN_PROCESS, tmp_path / "output")


def run_shards(files: list[Path], folder: Path) -> None:
    assert len(files) >= SHARDS
    shards = [folder / f"shard-{number}.mjs" for number in range(SHARDS)]
    for number, shard in enumerate(shards):
        shard.write_text("".join(f'import "{file.as_uri()}";\n' for file in files[number::SHARDS]))
    run(shards, folder / "output")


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
