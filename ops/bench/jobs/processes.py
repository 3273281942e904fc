"""Start a system's caller and worker, and send them commands."""

import json
import os
import select
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from chaos.harness.scratch import scratch_directory
from ops.bench.framework.paths import ROOT

_REPLY_SECONDS = 300.0
_CHECK_SECONDS = 0.5
# The shell's variables with these prefixes could direct a program to a server that is in real use.
_CONFIGURATION = ("RUNSTATE_", "CELERY_", "DBOS_")


@dataclass(frozen=True)
class Reply:
    """What a command returned, and how long it took inside the program."""

    result: Any
    seconds: float


class Program:
    """A running caller or worker. `programs/protocol.py` is the other end."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], log: Path) -> None:
        self.pid = process.pid
        self._name = name
        self._process = process
        self._log = log

    def ask(self, command: str, *arguments: object, needs: Program | None = None) -> Reply:
        """Run a command. Raises RuntimeError if this program or the one that it needs exits, or after a timeout."""
        self.send(command, *arguments)
        return Reply(**self.read(needs))

    def send(self, command: str, *arguments: object) -> None:
        """Start a command."""
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # `read` reports the exit, with the program's log
            self._process.stdin.write(json.dumps([command, *arguments]).encode() + b"\n")
            self._process.stdin.flush()

    def read(self, needs: Program | None = None) -> Any:
        """Wait for the program's next line of JSON."""
        assert self._process.stdout is not None
        deadline = time.monotonic() + _REPLY_SECONDS
        while not select.select([self._process.stdout], [], [], _CHECK_SECONDS)[0]:
            if needs is not None and needs._process.poll() is not None:
                raise needs._failure("exited")
            if time.monotonic() > deadline:
                raise self._failure(f"did not reply within {_REPLY_SECONDS:g} s")
        if not (line := self._process.stdout.readline()):
            raise self._failure("exited")
        return json.loads(line)

    def _failure(self, what: str) -> RuntimeError:
        return RuntimeError(f"{self._name} {what}. It printed:\n{self._log.read_text()[-4000:]}")


@contextmanager
def caller_and_worker(
    module: str,
    arguments: Sequence[str] = (),
    worker_flags: Sequence[str] = (),
    environment: Mapping[str, str] | None = None,
) -> Iterator[tuple[Program, Program]]:
    """Start both roles of a module in `programs/`, wait until they are ready, and kill them on exit."""
    with (
        start_program(module, "caller", arguments, environment) as caller,
        start_program(module, "worker", [*arguments, *worker_flags], environment) as worker,
    ):
        caller.read()
        worker.read()
        yield caller, worker


@contextmanager
def ready_worker(
    module: str, arguments: Sequence[str], environment: Mapping[str, str] | None = None
) -> Iterator[Program]:
    """Start a module that has only a worker, wait until it is ready, and kill it on exit."""
    with start_program(module, "worker", arguments, environment) as worker:
        worker.read()
        yield worker


def start_program(
    module: str, role: str, arguments: Sequence[str] = (), environment: Mapping[str, str] | None = None
) -> AbstractContextManager[Program]:
    """Start one role of a module in `programs/`, and kill it on exit. Its first `read` waits until it is ready."""
    command = [sys.executable, "-m", f"ops.bench.jobs.programs.{module}", role, *arguments]
    return start_command(f"the {role} of {module}", command, environment)


@contextmanager
def start_command(name: str, command: Sequence[str], environment: Mapping[str, str] | None) -> Iterator[Program]:
    """Start any program that replies to commands with lines of JSON, and kill it on exit."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(_CONFIGURATION)}
    variables = {**inherited, **(environment or {})}
    with scratch_directory("program") as directory, (directory / "log").open("wb") as log:
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, cwd=ROOT, env=variables
        )
        with suppress(BrokenPipeError), process:
            try:
                yield Program(name, process, directory / "log")
            finally:
                _kill_with_children(process)


def _kill_with_children(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        children = psutil.Process(process.pid).children(recursive=True)
        process.kill()  # first, so that a process pool cannot replace its children
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()
