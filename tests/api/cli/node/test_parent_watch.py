"""A real child process exits when its supervisor is killed."""

import signal
import subprocess
import sys

import pytest

from chaos.harness.waiting import HANG_SECONDS

CHILD = """
import os, signal, sys
from runstate_api.cli.node.parent_watch import die_with
print(die_with(int(sys.argv[1])), os.getpid(), flush=True)
signal.pause()
"""

# Starts the child, forwards its output line, and waits to be killed.
SUPERVISOR = f"""
import os, signal, subprocess, sys
subprocess.Popen([sys.executable, "-c", {CHILD!r}, str(os.getpid())])
signal.pause()
"""


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_the_child_dies_when_its_supervisor_is_killed(number: signal.Signals) -> None:
    with subprocess.Popen([sys.executable, "-c", SUPERVISOR], stdout=subprocess.PIPE, text=True) as supervisor:
        assert supervisor.stdout is not None
        tied = supervisor.stdout.readline()
        assert tied.startswith("True ")
        supervisor.send_signal(number)
        supervisor.wait(HANG_SECONDS)
        # The pipe reaches EOF when the last process that holds it exits.
        assert supervisor.stdout.read() == ""


def test_detects_a_parent_that_has_already_exited() -> None:
    ran = subprocess.run(
        [sys.executable, "-c", CHILD.replace("signal.pause()", ""), "0"], capture_output=True, text=True, check=True
    )
    assert ran.stdout.split()[0] == "False"
