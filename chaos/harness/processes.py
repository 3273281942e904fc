"""Start, signal and wait for a test's child process, and read its log."""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

from chaos.harness.fork_server import ForkedProcess, ForkServer
from chaos.harness.waiting import eventually

_DIE_WITH_PARENT = Path(__file__).with_name("die_with_parent.py")
_EXIT_TIMEOUT_SECONDS = 60.0


class Program:
    """A child process whose stdout and stderr go to one log file. It dies with the test process."""

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        log_path: Path,
        *,
        environ: Mapping[str, str] | None = None,
        directory: Path | None = None,
        group: bool = False,
        fork_server: ForkServer | None = None,
    ) -> None:
        """Start the process.

        Args:
            name: The name to use in messages.
            command: The executable and its arguments.
            log_path: The file to append output to.
            environ: The environment. The default is that of this process.
            directory: The working directory. The default is the log's directory.
            group: Whether to start a new process group, as a shell does.
            fork_server: A fork server to start the command, which must then be `python -m MODULE …`.
        """
        self.name = name
        self.log_path = log_path
        log_path.parent.mkdir(parents=True, exist_ok=True)
        self._log_offset = log_path.stat().st_size if log_path.exists() else 0
        with log_path.open("ab") as log:
            if fork_server is not None:
                self._process: ForkedProcess | subprocess.Popen[bytes] = fork_server.spawn(
                    command, log, log, os.environ if environ is None else environ, directory or log_path.parent
                )
                return
            self._process = subprocess.Popen(
                [sys.executable, "-IS", str(_DIE_WITH_PARENT), str(os.getpid()), *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=dict(os.environ if environ is None else environ),
                cwd=directory or log_path.parent,
                process_group=0 if group else None,
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def alive(self) -> bool:
        return self._process.poll() is None

    @property
    def status(self) -> int | None:
        """The exit status, negative for a signal; None while it runs."""
        return self._process.poll()

    def send(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self._process.kill()
        self._process.wait(_EXIT_TIMEOUT_SECONDS)

    def pause(self) -> None:
        """Send SIGSTOP and wait for the process to stop. Raises ChildProcessError if it has exited."""
        self.send(signal.SIGSTOP)
        eventually(self._is_stopped, within_seconds=_EXIT_TIMEOUT_SECONDS, what=f"{self.name} is paused")

    def _is_stopped(self) -> bool:
        if not self.alive:
            raise ChildProcessError(f"failed to pause {self.name}: it has exited")
        return bool(psutil.Process(self.pid).status() == psutil.STATUS_STOPPED)

    def resume(self) -> None:
        self.send(signal.SIGCONT)

    def terminate(self, within_seconds: float = _EXIT_TIMEOUT_SECONDS) -> int:
        """Send SIGTERM and return the exit status. Raises TimeoutExpired if the process does not exit in time."""
        self.send(signal.SIGTERM)
        return self._process.wait(within_seconds)

    def wait(self, within_seconds: float) -> int:
        """Return the exit status. Raises TimeoutExpired if the process does not exit in time."""
        return self._process.wait(within_seconds)

    def close(self) -> None:
        """Kill the process if it is still running, and reap it."""
        if self.alive:
            self._process.kill()
        self._process.wait(_EXIT_TIMEOUT_SECONDS)

    def output(self) -> str:
        """Return this process's output, without what earlier processes wrote to the same log file."""
        return self.log_path.read_bytes()[self._log_offset :].decode(errors="replace")

    def log_tail(self, lines: int = 60) -> str:
        """Return the process state and the end of the log file, including earlier processes, for failure messages."""
        state = "running" if self.status is None else f"exited with status {self.status}"
        log = self.log_path.read_text(errors="replace").splitlines()
        return "\n".join([f"{self.name} (process {self.pid}) {state}", *log[-lines:]])
