"""Supervise child processes: start them, report their exits, restart them with backoff, and stop them.

Children stay in the supervisor's process group, so terminal signals and `kill -- -PGID` reach them all. Each child
writes to its own log file rather than a pipe, so it cannot block on the supervisor or lose output if the supervisor
dies.

Each program has at most one process at a time, and none remain after `stop` returns.
"""

import asyncio
import contextlib
import os
import re
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from runstate_api.cli.core.errors import EXIT_REMOVED

INITIAL_BACKOFF_SECONDS = 0.2
MAX_BACKOFF_SECONDS = 15.0
# The backoff resets after a process has run for this long.
BACKOFF_RESET_SECONDS = 30.0
# A program whose backoff has grown to this has died five times in a row.
CRASH_LOOP_SECONDS = 3.0
# A larger log is rotated when its program starts.
LOG_BYTES = 16 << 20

_CRITICAL = re.compile(r'[ "]CRITICAL[ "]')  # matches both the console and the JSON log format


class Program(msgspec.Struct, frozen=True):
    """A program's display name, command line and log file."""

    name: str
    command: Sequence[str]
    log_path: Path


class Supervisor:
    """Keeps programs running until stopped. `report` receives a status line for each exit or forced stop."""

    def __init__(self, programs: Sequence[Program], report: Callable[[str], None]) -> None:
        self._programs = programs
        self._report = report
        self._stopping = asyncio.Event()
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._crashing: dict[str, Path] = {}
        self._crashed = asyncio.Event()

    def start(self) -> None:
        """Start all programs and keep them running.

        Call this from the event loop in the main thread, because Linux sends the parent-death signal when the thread
        that created the child exits.
        """
        self._tasks = [asyncio.create_task(self._keep_running(program)) for program in self._programs]

    async def wait_for_crash_loops(self, count: int) -> dict[str, Path]:
        """Wait until this many programs keep dying, and return their log files by name."""
        while len(self._crashing) < count:
            self._crashed.clear()
            await self._crashed.wait()
        return self._crashing

    async def stop(self, bound_seconds: float) -> None:
        """Send SIGTERM to all children, then SIGKILL after `bound_seconds`. Return when all have exited."""
        self._stopping.set()
        for process in self._processes.values():
            _signal(process, signal.SIGTERM)
        if not self._tasks:
            return
        _, pending = await asyncio.wait(self._tasks, timeout=bound_seconds)
        if pending:
            self._report(
                f"{', '.join(sorted(self._processes))} did not stop within {bound_seconds:g} s; sending SIGKILL"
            )
            self.kill()
        await asyncio.gather(*self._tasks)

    def kill(self) -> None:
        """Send SIGKILL to all children."""
        self._stopping.set()
        for process in self._processes.values():
            _signal(process, signal.SIGKILL)

    async def _keep_running(self, program: Program) -> None:
        pause = INITIAL_BACKOFF_SECONDS
        while not self._stopping.is_set():
            began = time.monotonic()
            ended = await self._run_once(program)
            if self._stopping.is_set():
                return
            if ended is None:
                self._report(f"{program.name} was removed from the cluster, and is not restarted")
                return
            if time.monotonic() - began >= BACKOFF_RESET_SECONDS:
                pause = INITIAL_BACKOFF_SECONDS
            self._report(f"{program.name} died: {ended}; restarting in {pause:g} s")
            if pause >= CRASH_LOOP_SECONDS:
                self._crashing[program.name] = program.log_path
                self._crashed.set()
            try:
                await asyncio.wait_for(self._stopping.wait(), pause)
            except TimeoutError:
                pause = min(2 * pause, MAX_BACKOFF_SECONDS)

    async def _run_once(self, program: Program) -> str | None:
        """Run the program until it exits, and describe how it exited. Returns None for a removed node."""
        try:
            _rotate_log(program.log_path)
            with program.log_path.open("ab") as log:
                earlier_bytes = log.tell()
                process = await asyncio.create_subprocess_exec(
                    *program.command, stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log
                )
        except OSError as error:
            return f"failed to start: {error}"
        self._processes[program.name] = process
        if self._stopping.is_set():
            _signal(process, signal.SIGTERM)
        try:
            status = await process.wait()
        finally:
            del self._processes[program.name]
        if status == EXIT_REMOVED:
            return None
        last_line = last_log_line(program.log_path, earlier_bytes)
        if status == -signal.SIGKILL and not _CRITICAL.search(last_line):
            # The process had no chance to log a cause, so its last log line is unrelated.
            return describe_exit(status) + ", sent by the out-of-memory killer or another process"
        return describe_exit(status) + (f"; last log line: {last_line}" if last_line else "; no log output")


def describe_exit(status: int) -> str:
    """Describe a `subprocess` return code, which is negative for a signal."""
    if status >= 0:
        return f"exit status {status}"
    try:
        name = signal.Signals(-status).name
    except ValueError:
        name = "an unknown signal"
    return f"{name} (signal {-status})"


def last_log_line(path: Path, earlier_bytes: int = 0) -> str:
    """Return the last 500 characters of the log line that best explains a process's exit.

    This is the last CRITICAL line, which a traceback may follow, or else the last non-empty line. The first
    `earlier_bytes` of the file are from earlier processes and are skipped.
    """
    try:
        with path.open("rb") as file:
            end = file.seek(0, os.SEEK_END)
            file.seek(max(earlier_bytes, end - 32_768))
            lines = [line.strip() for line in file.read().decode("utf-8", "replace").split("\n")]
    except OSError:
        return ""
    critical = [line for line in lines if _CRITICAL.search(line)]
    candidates = critical or [line for line in lines if line]
    return candidates[-1][-500:] if candidates else ""


def _rotate_log(path: Path) -> None:
    if path.exists() and path.stat().st_size > LOG_BYTES:
        os.replace(path, path.with_name(path.name + ".1"))


def _signal(process: asyncio.subprocess.Process, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        process.send_signal(number)
