"""Pause random processes of a process tree, as an overloaded host does.

    python -m chaos.harness.pauser SECONDS COMMAND...

This runs a command, and pauses it or one of its descendants about every SECONDS. Without a command, the pauser
serves its parent, which could not resume itself: an input line starts the pauses, and the next line ends them. The
answer to that line is a JSON list of the pauses.

A process exempts itself and its descendants while the folder `$PAUSER_EXEMPTIONS` has a file named after its PID.
"""

import json
import os
import random
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

from chaos.harness.waiting import open_pidfd

EXEMPTIONS_VARIABLE = "PAUSER_EXEMPTIONS"
PAUSE_SECONDS = 5.0
RECOVERY_SECONDS = 2.0  # without this gap, consecutive pauses would act as a longer one


def pause_until_readable(descriptor: int, root: psutil.Process, mean_seconds: float) -> Iterator[str]:
    """Pause one process of a tree at a time, and yield a description of each pause."""
    began = time.monotonic()
    gap_seconds = 0.0
    while not select.select([descriptor], [], [], gap_seconds + random.expovariate(1 / mean_seconds))[0]:
        with suppress(psutil.NoSuchProcess):
            if candidates := _find_candidates(root):
                process = random.choice(candidates)
                command = " ".join(process.cmdline())[-100:]
                yield f"after {time.monotonic() - began:.2f} s, paused process {process.pid}: {command}"
                _pause(process)
                gap_seconds = RECOVERY_SECONDS


def _find_candidates(root: psutil.Process) -> list[psutil.Process]:
    """Leave out a process that is already stopped, because the test that stopped it decides when it resumes."""
    if root.pid == os.getpid() or Path(os.environ[EXEMPTIONS_VARIABLE], str(root.pid)).exists():
        return []
    own = [] if root.status() in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE) else [root]
    return own + [process for child in root.children() for process in _find_candidates(child)]


def _pause(process: psutil.Process) -> None:
    process.suspend()
    try:
        time.sleep(PAUSE_SECONDS)
    finally:
        process.resume()


def _serve_parent(mean_seconds: float) -> None:
    parent = psutil.Process(os.getppid())
    commands = sys.stdin.fileno()  # read without a buffer, whose contents `select` would not see
    while os.read(commands, 1):
        pauses = list(pause_until_readable(commands, parent, mean_seconds))
        if os.read(commands, 1):
            print(json.dumps(pauses), flush=True)


def _run_command(mean_seconds: float, command: list[str]) -> int:
    with tempfile.TemporaryDirectory() as folder:
        os.environ[EXEMPTIONS_VARIABLE] = folder
        with subprocess.Popen(command) as child:
            for pause in pause_until_readable(open_pidfd(child.pid), psutil.Process(child.pid), mean_seconds):
                print(pause, file=sys.stderr)
    return child.returncode


if __name__ == "__main__":
    if sys.argv[2:]:
        sys.exit(_run_command(float(sys.argv[1]), sys.argv[2:]))
    _serve_parent(float(sys.argv[1]))
