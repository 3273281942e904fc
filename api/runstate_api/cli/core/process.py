"""Run a command in the foreground, and pass on its signals and its exit status.

The command stays in this process group, so it can use the terminal, and Ctrl-Z stops both processes. Ctrl-C then
reaches it directly. Passing that on would make it a second Ctrl-C, so this process checks the sender of each signal.
"""

import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from runstate_api.cli.core.errors import CommandError

EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND, EXIT_SIGNAL = 126, 127, 128  # as in a shell

_KEYBOARD = {signal.SIGINT, signal.SIGQUIT}
_AWAITED = {*_KEYBOARD, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD}
_IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)


@contextmanager
def holding_signals() -> Iterator[None]:
    """Hold signals back during the block. A thread that starts in it never receives them, as `run_command` requires."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
    handler = signal.signal(signal.SIGCHLD, lambda *_: None)  # some systems discard a signal that has no handler
    try:
        yield
    finally:
        signal.signal(signal.SIGCHLD, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def run_command(command: list[str], environment: Mapping[str, str]) -> int:
    """Run a command under `holding_signals`, and return its exit code, or the negated signal that ended it.

    Raises CommandError if it cannot start.
    """
    if early := signal.sigpending() & (_AWAITED - {signal.SIGCHLD}):
        return -int(min(early))
    try:
        child = os.posix_spawnp(command[0], command, environment, setsigmask=(), setsigdef=_IGNORED_BY_PYTHON)
    except OSError as error:
        status = EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE
        raise CommandError(f"failed to start {command[0]!r}: {error.strerror}; check the command", status) from None
    while True:
        number, from_terminal = _next_signal()
        if number != signal.SIGCHLD and not from_terminal:
            os.kill(child, number)
        ended, outcome = os.waitpid(child, os.WNOHANG)
        if ended:
            return os.waitstatus_to_exitcode(outcome)


def exit_status(code: int) -> int:
    """Convert a result of `run_command`. After Ctrl-C, die of that signal too, or a shell would continue its loop."""
    if code == -signal.SIGINT:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    return code if code >= 0 else EXIT_SIGNAL - code


def _next_signal() -> tuple[int, bool]:
    if hasattr(signal, "sigwaitinfo"):
        info = signal.sigwaitinfo(_AWAITED)
        return info.si_signo, info.si_signo in _KEYBOARD and info.si_code > 0  # a process sends codes up to 0
    number = signal.sigwait(_AWAITED)  # macOS does not name the sender
    return number, number in _KEYBOARD and any(map(os.isatty, (0, 1, 2)))
