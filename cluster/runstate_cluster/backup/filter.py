"""The process of `backup_filter`, which reads a scheduled backup and writes what is stored in its place."""

import os
import select
import shlex
import signal
import subprocess
import time
from contextlib import suppress
from typing import BinaryIO

from runstate_cluster.backup.format import BackupError

# For the command to take one part, or to exit. It is below the scheduler's timeout, so that the error names the filter.
TIMEOUT_S = 20.0
_EXIT_POLL_MS = 50  # how often a blocked write checks whether the command has exited


class BackupFilter:
    """One run of the command, whose standard output is `output`. Its standard error is the node's.

    All methods block, and raise BackupError if the command fails. The caller must call `close` in any case.
    """

    def __init__(self, command: str, output: BinaryIO) -> None:
        arguments = shlex.split(command)
        self._output = output
        # A write succeeds once the pipe has taken it. Only our copy of the reading end shows what the command has left.
        reading, writing = os.pipe()
        self._unread = os.fdopen(reading, "rb", buffering=0)
        self._input = os.fdopen(writing, "wb", buffering=0)
        try:
            # With a process group of its own, `close` also ends the children of a script.
            self._process = subprocess.Popen(arguments, stdin=self._unread, stdout=output, process_group=0)
        except OSError as error:
            self._close_pipe()
            raise BackupError(
                f"backup_filter cannot start {arguments[0]!r}: {error.strerror}; install it, or give its full path"
            ) from None
        os.set_blocking(self._input.fileno(), False)

    def write(self, part: bytes) -> None:
        """Pass the next part of the backup to the command."""
        deadline = time.monotonic() + TIMEOUT_S
        writable = select.poll()
        writable.register(self._input, select.POLLOUT)
        rest = memoryview(part)
        while rest:
            if writable.poll(_EXIT_POLL_MS):
                rest = rest[os.write(self._input.fileno(), rest) :]
            elif self._process.poll() is not None:
                self._wait_for_success()
                raise _left_unread()
            elif time.monotonic() > deadline:
                raise _stalled()

    def finish(self) -> None:
        """End the command's input, and wait until it has written all its output."""
        self._input.close()
        self._wait_for_success()
        if self._unread.read(1):
            raise _left_unread()
        if not os.fstat(self._output.fileno()).st_size:
            raise BackupError("backup_filter wrote nothing; it must write the backup to its standard output")

    def close(self) -> None:
        """Kill the command if it is still running."""
        if self._process.returncode is None:  # its ID cannot have been reused, because it has not been reaped
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
        self._close_pipe()
        self._process.wait()

    def _close_pipe(self) -> None:
        self._input.close()
        self._unread.close()

    def _wait_for_success(self) -> None:
        try:
            status = self._process.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise _stalled() from None
        if status:
            raise BackupError(
                f"backup_filter exited with status {status}; see its messages on the node's standard error"
            )


def _left_unread() -> BackupError:
    return BackupError("backup_filter exited before it had read the whole backup")


def _stalled() -> BackupError:
    return BackupError(f"backup_filter has stalled for {TIMEOUT_S:g} s; check that it does not wait for a passphrase")
