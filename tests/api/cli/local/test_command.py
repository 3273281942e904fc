"""`runstate up -- COMMAND`, as a process in an empty directory, with the guarantees of deployment.md."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, suppress

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.waiting import eventually
from runstate_api.cli.local.directory import AlreadyRunningError, LocalCluster
from tests.api.support.cli import run

pytestmark = pytest.mark.slow

# It prints the stored result for each line of its input. After Ctrl-C, it uses the cluster once more.
PROGRAM = """
import os, sys, runstate
assert "RUNSTATE_OPERATOR_KEY" not in os.environ and "RUNSTATE_API_KEY" in os.environ
remember = runstate.once(lambda line: f"{line.strip()} by {sys.argv[1]}", name="remember")
try:
    for line in sys.stdin:
        print(remember(line), flush=True)
except KeyboardInterrupt:
    print(remember("interrupted"))
sys.exit(3)
"""


@pytest.fixture
def start(tmp_path):
    environ = {name: value for name, value in tree_environ().items() if not name.startswith("RUNSTATE_")}
    environ |= {"RUNSTATE_OPERATOR_KEY": "of another cluster", "RUNSTATE_ENDPOINTS": "http://other.test"}
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "start_new_session": True}

    def start(name, *flags, **more):
        line = [sys.executable, "-m", "runstate_api.cli", "up", *flags, "--", sys.executable, "-c", PROGRAM, name]
        return stack.enter_context(subprocess.Popen(line, cwd=tmp_path, env=environ, **options, **more))

    with ExitStack() as stack:
        yield start
    eventually(lambda: is_stopped(tmp_path), what="the cluster to stop")


def ask(process, line):
    print(line, file=process.stdin, flush=True)
    return process.stdout.readline().strip()


def is_stopped(folder):
    with suppress(AlreadyRunningError), closing(LocalCluster(folder / ".runstate", 1, 7070)):
        return True


@pytest.mark.real_time("starts real nodes")
def test_cluster_runs_only_during_the_command_and_keeps_its_data(start, tmp_path):
    for name in ("first", "second"):
        process = start(name)
        assert (process.communicate("a\n")[0], process.returncode) == ("a by first\n", 3)
        assert is_stopped(tmp_path)
    assert json.loads((tmp_path / ".runstate" / "cluster.json").read_text())["nodes"] == 1


@pytest.mark.real_time("starts real nodes")
def test_cluster_outlives_the_command_that_started_it_until_the_last_has_been_killed(start):
    first = start("first", stderr=subprocess.PIPE)  # which must close when it ends
    assert ask(first, "a") == "a by first"
    assert start("refused", "--nodes", "3").wait() == 64
    second = start("second", "--nodes", "1")
    assert ask(second, "a") == "a by first"
    first.communicate()
    assert ask(second, "b") == "b by second"
    os.killpg(second.pid, signal.SIGKILL)


@pytest.mark.real_time("starts real nodes")
def test_commands_that_start_at_once_share_one_cluster(start):
    both = start("first"), start("second")
    assert len({ask(each, "a") for each in both} - {""}) == 1


@pytest.mark.real_time("starts real nodes")
def test_ctrl_c_reaches_the_command_while_its_cluster_still_runs(start, tmp_path):
    process = start("first")
    ask(process, "a")
    process.send_signal(signal.SIGINT)
    assert (process.stdout.read(), process.wait(), is_stopped(tmp_path)) == ("interrupted by first\n", 3, True)


@pytest.mark.real_time("starts real nodes")
def test_command_does_not_run_if_the_node_keeps_dying(start, tmp_path, capfd):
    (tmp_path / ".runstate" / "n1").mkdir(parents=True)
    (tmp_path / ".runstate" / "cluster.json").write_text('{"nodes": 1}')
    (tmp_path / ".runstate" / "n1" / "data").write_text("no directory")
    assert start("first").wait() == 70
    assert "failed to start the cluster, because n1 keeps dying; see " in capfd.readouterr().err


@pytest.mark.parametrize("words", ["3", "--", "--restore backup -- true"])
def test_mistake_is_reported_before_a_directory_is_created(tmp_path, words):
    assert (run(tmp_path, "up", *words.split()).status, list(tmp_path.iterdir())) == (64, [])
