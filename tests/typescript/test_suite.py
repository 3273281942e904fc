"""Run the tests in `sdk/typescript/test`. Those in `test/slow` and `SLOW_GROUPS` are in the slow tier.

To run one file: `node --test test/limits/once.test.js`, in `sdk/typescript`.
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
from chaos.harness.pauser import EXEMPTIONS_VARIABLE
from chaos.harness.waiting import HANG_SECONDS


def find(*patterns: str) -> list[Path]:
    matches = [sorted(PACKAGE.glob(f"test/{pattern}.test.js")) for pattern in patterns]
    assert all(matches), f"one of {patterns} matches no file"
    return [file for files in matches for file in files]


# The files of a group share processes, because starting Node and its Python server costs more than most files' tests.
SLOW_GROUPS = {
    "queues": find("queues/*", "slow/queues*"),
    "limits": find("limits/*", "llm/*", "slow/merging", "slow/overload", "slow/verbs"),
    "durable": find("durable/*/*"),
    "client": find(
        "runs/*",
        "core/transport/*",
        "core/leases/acquire",
        "slow/deadlocks",
        "slow/durable-*",
        "slow/leases",
        "slow/transport",
    ),
}
UNGROUPED = set(find("**/*")).difference(*SLOW_GROUPS.values())
# These files may set up what they cannot undo, such as a global tracer or a hook for every test.
OWN_PROCESS = sorted(UNGROUPED.intersection(find("slow/**/*")))
CORE = sorted(UNGROUPED.difference(OWN_PROCESS))
# The tests mostly wait, so several processes run at once.
PROCESSES = 4
# With `--pauses`, a run can stand still for most of the time.
TIMEOUT_SECONDS = 1800 if EXEMPTIONS_VARIABLE in os.environ else 600

# pytest's own timeout comes later, so that the output of a run that hangs is shown.
pytestmark = pytest.mark.timeout(TIMEOUT_SECONDS + HANG_SECONDS)


def test_core(tmp_path: Path) -> None:
    run_shards(CORE, tmp_path, count=1)


@pytest.mark.slow
@pytest.mark.parametrize("group", SLOW_GROUPS)
def test_slow_group(tmp_path: Path, group: str) -> None:
    run_shards(SLOW_GROUPS[group], tmp_path, count=2)


@pytest.mark.slow
def test_files_with_their_own_process(tmp_path: Path) -> None:
    assert OWN_PROCESS
    run(OWN_PROCESS, tmp_path / "output")


def run_shards(files: list[Path], folder: Path, count: int) -> None:
    assert len(files) >= count
    shards = [folder / f"shard-{number}.mjs" for number in range(count)]
    for number, shard in enumerate(shards):
        shard.write_text("".join(f'import "{file.as_uri()}";\n' for file in files[number::count]))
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
        # A run that has finished repeats its failures at the end. The hundreds of passed tests would bury them.
        progress, _, failures = log.read_text(errors="replace").rpartition("failing tests:")
        # An error that outlives its test, or a crash, is reported only where it happens.
        stray = [line for line in progress.splitlines() if not line.lstrip().startswith(("✔", "▶"))]
        pytest.fail("\n".join([f"node --test {failure}:", *stray, failures]), pytrace=False)
