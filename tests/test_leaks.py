"""The check for unclosed sockets and files."""

import subprocess
import sys

import pytest

from tests.source_files import ROOT

CONFTEST = """
import socket, pytest

@pytest.fixture(scope="session")
def leaky():
    cycle = [socket.socket()]
    cycle.append(cycle)
    return cycle
"""


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_unclosed_socket_that_outlives_a_module_fails_the_run(tmp_path, workers):
    (tmp_path / "conftest.py").write_text(CONFTEST)
    for number in range(2):
        (tmp_path / f"test_{number}.py").write_text("def test_it(leaky): pass")
    options = ["--disable-plugin-autoload", "-ptests.leaks", "-pxdist.plugin", f"-n{workers}", "-Werror"]
    command = [sys.executable, "-m", "pytest", *options, f"--rootdir={tmp_path}", tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert "ResourceWarning: unclosed <socket.socket" in done.stdout
