"""Kill the worker of the shell tool in `sdk/examples/approvals` during an approved command, in each language."""

import shutil
import sys
from contextlib import closing

import pytest

import runstate.testing
from chaos.harness import node_sdk
from chaos.harness.processes import Program
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.integration.support.doc_examples import Block, compile_typescript, reader
from tests.sdk.support.pythons import SDK

pytestmark = pytest.mark.slow


def worker_of(name, serve):
    """Return the example as a worker, with a command that counts its runs and kills that worker."""
    definitions = (SDK / "examples/approvals" / name).read_text(encoding="utf-8")
    assert definitions.count("echo hello") == 1
    return definitions.replace("echo hello", "echo ran >> runs; kill -9 $PPID") + serve


@pytest.fixture(params=["python", "ts"])
def command(request, tmp_path):
    if request.param == "python":
        return [sys.executable, "-c", worker_of("shell_tool.py", "runstate.serve()")]
    if problem := node_sdk.node_problem():
        pytest.skip(problem)
    text = worker_of("shell-tool.ts", "await runstate.serve();")
    compile_typescript({"tool": [Block("ts", f"// worker.ts\n{text}")]}, tmp_path)
    return [shutil.which("node"), str(tmp_path / "tool/worker.js")]


def test_an_approved_command_does_not_run_again_after_its_worker_has_died(command, tmp_path):
    def start(name):
        environ = reader(server.environ(), "shell")
        return closing(Program(name, command, tmp_path / f"{name}.log", environ=environ, directory=tmp_path))

    with runstate.testing.server() as server:
        job = server.client(run="shell").agent("coders").send("Say hello.")
        with start("first") as worker:
            (question,) = eventually(job.questions, within_seconds=HANG_SECONDS, what=worker.log_tail)
            question.answer(True)
            assert worker.wait(HANG_SECONDS) == -9
        server.advance(180)  # past the lease
        with start("second"):
            assert job.result(HANG_SECONDS).startswith("This command was interrupted.")
    assert (tmp_path / "runs").read_text() == "ran\n"
