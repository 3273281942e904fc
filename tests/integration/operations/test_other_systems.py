"""The server without Linux's own calls, as on macOS, and what Windows users see. Both are simulated on Linux."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually

pytestmark = pytest.mark.slow

REMEMBER = "import runstate, sys; print(runstate.once(lambda: sys.argv[1], name='first')())"

LIKE_WINDOWS = """
import asyncio, os, signal, sys, time, zoneinfo, aiohttp
sys.platform = "win32"
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "tty", "uvloop", "pwd", "grp"]))
del os.fork, os.register_at_fork, signal.SIGHUP, signal.SIGKILL, time.clock_gettime, time.CLOCK_BOOTTIME
"""


@pytest.fixture
def like_macos(tmp_path):
    environ = tree_environ()
    environ["PYTHONPATH"] += os.pathsep + str(Path(__file__).with_name("like_macos"))
    return environ | {"SYNC_LOG": str(tmp_path / "syncs")}


def python(folder, environ, code, *arguments):
    command = [sys.executable, "-c", code, *arguments]
    return subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, timeout=90, check=False)


def test_up_on_macos_keeps_a_write_and_flushes_the_drive(tmp_path, like_macos):
    def start(name):
        command = [sys.executable, "-m", "runstate_api.cli", "up", "--port", str(block.ports[0])]
        return Program(name, command, tmp_path / f"{name}.log", environ=like_macos, directory=tmp_path, group=True)

    def check_first_result(up, offered):
        eventually(lambda: "Ctrl-C stops" in up.output(), within_seconds=90, what=up.log_tail)
        done = python(tmp_path, like_macos, REMEMBER, offered)
        assert (done.stdout, done.stderr) == ("kept\n", "")

    def syncs():
        return (tmp_path / "syncs").read_text().splitlines()

    def unsynced():
        files = [f"/n{n}/data/{file}" for n in (1, 2, 3) for file in ("journal/log-", "image/.*/data.mdb")]
        return [file for file in files if not re.search(file, "\n".join(syncs()))]

    with PortBlock() as block:
        first = start("first")
        try:
            check_first_result(first, "kept")
            eventually(lambda: not unsynced(), within_seconds=30, what=lambda: f"syncs of {unsynced()}")
            nodes = psutil.Process(first.pid).children()
            assert len(nodes) == 3
            assert all(node.rlimit(psutil.RLIMIT_NOFILE)[0] > 256 for node in nodes)
            os.kill(first.pid, signal.SIGKILL)
            eventually(lambda: all(has_ended(node) for node in nodes), within_seconds=30, what="the nodes to exit")
        finally:
            first.close()
        second = start("second")
        try:
            check_first_result(second, "replaced")
            os.killpg(second.pid, signal.SIGINT)
            assert second.wait(30) == 0, second.log_tail()
        finally:
            second.close()
    assert [line for line in syncs() if not line.startswith("full ")] == []


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_the_test_server_runs_on_macos(tmp_path, like_macos):
    # The server starts with -E, which would ignore the simulation on PYTHONPATH.
    launcher = tmp_path / "python"
    launcher.write_text(f'#!/bin/sh\ntest "$1" = -E && shift && exec "{sys.executable}" "$@"\n')
    launcher.chmod(0o700)
    code = (
        f"import sys, runstate.testing\nsys.executable = {str(launcher)!r}\nwith runstate.testing.server(): {REMEMBER}"
    )
    done = python(tmp_path, like_macos, code, "kept")
    assert (done.stdout, done.stderr) == ("kept\n", "")


def test_on_windows_the_command_names_wsl(tmp_path):
    done = python(tmp_path, tree_environ(), LIKE_WINDOWS + "from runstate_api.cli import main; main(['up'])")
    assert done.returncode == 1
    assert done.stderr.startswith("runstate: the server and its commands do not run on Windows. Run them in WSL")


def test_on_windows_the_sdk_imports_and_the_test_server_names_wsl(tmp_path):
    done = python(tmp_path, tree_environ(), LIKE_WINDOWS + "import runstate.testing\nwith runstate.testing.server(): 0")
    assert "ConfigError: the test server does not run on Windows; run the tests in WSL" in done.stderr
